"""Round-level simulation: several times as fast as simulating every message, for scenarios without disruptions.

A scenario with ``detail = "rounds"`` runs here. Decisions use the same code as live nodes: the objects of
:mod:`dsdproto.policy` choose windows, batches, routes and when a drafter sends. The transport is simplified. There are
no tries, digests or encoded messages, because a draft is a chain that is correct up to some position, and no message is
lost, late or misdirected. So a verifier's forward pass is one event for all its sessions, a block is credited to its
client when it is sent, and drafters are simulated lazily, when their leader chooses among drafts.

With faults, nodes that join or leave, voting or a full KV cache, the scenario falls back to message-level simulation.
Either :func:`why_not` reports that in advance, or :class:`Interferes` is raised during the run.

============== =====================================================================
``cluster``    builds a scenario's nodes, and detects unsupported scenarios
``_clients``   clients and their requests
``_leaders``   a session's rounds: choosing drafts and applying verdicts
``_verifiers`` a verifier's batches and forward passes
``_drafters``  a drafter's chains, and when it sends them
``traffic``    links
============== =====================================================================
"""

from dsdplab.simulator.plan.rounds.cluster import Cluster, why_not
from dsdplab.simulator.plan.rounds.traffic import Interferes

__all__ = ["Cluster", "Interferes", "why_not"]
