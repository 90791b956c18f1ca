"""The referee: a passive protocol checker that observes all links, during every case or from a capture.

A case tests one thing. The referee checks invariants that always hold: what is opened gets closed, promises are kept,
messages to different nodes agree, and nobody waits forever. It follows the state machines of SPEC.md, with one module
per plane, and does not depend on how the reference nodes implement them.
"""

from conformance.referee.connection import ConnectionChecker
from conformance.referee.history import Breach, Obligation, Party
from conformance.referee.links import Link
from conformance.referee.referee import Referee

__all__ = ["Breach", "ConnectionChecker", "Link", "Obligation", "Party", "Referee"]
