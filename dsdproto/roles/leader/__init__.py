"""The leader: owns sessions, keeps their draft tries, asks for verification, drives the commit (SPEC.md, "Leader").

``machine`` dispatches events to the other modules, which consist of functions over a leader's ``state`` and one of its
sessions. They neither return effects nor call back into the machine. They append effects to ``leader.out``, in order,
and mark a session that can continue with ``leader.mark_due``.

===================== ==========================================================================================
``state``             the leader's sessions, its ``links``, and the role and session of each channel
``session``           the state of one session and of its workers
``opening``           opening a session, or taking one over from a failed leader
``_worker_selection`` selecting a session's verifier and drafters
``_scheduling``       when a session would finish on each verifier; ``_probing`` times the idle ones
``workers``           attaching, releasing and replacing the verifier and drafters
``_drafting``         the cost model decides which drafters get credit
``_local_drafts``     the node's own drafter takes turns with the target, or n-gram lookup replaces it
``_batches``          sessions that share a pass draft together, and compete for its rows
``_idle_scoring``     measuring that drafter on the last response while the leader is idle
``_gains``            the measured speedups that status reports
``rounds``            one round: proposals, selecting drafts, the verdict, ADVANCE
``commit``            voting on blocks under the `quorum` profile
``_followers``        followers: hot standby verifiers that keep a session's KV cache
``_failover``         switching a session to a follower
``balance``           migrating sessions to a less loaded verifier
``waiting``           sessions that are queued at a verifier
``_autoscaling``      how many verifiers and drafters the load needs, for autoscaling
``ending``            ending a session and releasing its workers
``audits``            a second verifier checks a sample of the responses; ``_audit_queue`` holds the results
===================== ==========================================================================================
"""

from dsdproto.policy._followers import FollowerPolicy
from dsdproto.policy._migration import Placement
from dsdproto.roles.leader.config import LeaderConfig
from dsdproto.roles.leader.machine import Leader

__all__ = ["FollowerPolicy", "Leader", "LeaderConfig", "Placement"]
