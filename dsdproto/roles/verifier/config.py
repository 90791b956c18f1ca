"""What a verifier is told when it begins, and what it counts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from dsdproto.policy.batching import Batching, Fifo
from dsdproto.policy.transfer import Transferring
from dsdproto.roles.signing import Notary
from dsdproto.roles.work import CacheLayout
from dsdproto.state.names import Form
from dsdproto.wire.messages import ModelOffer


@dataclass(frozen=True, slots=True)
class VerifierConfig:
    """The target that a verifier offers, its limits, and how it makes batches."""

    offer: ModelOffer
    """what HELLO says of the target; ``profile`` is set where it promises equal bits"""
    max_nodes: int = 63
    """largest tree of one VERIFY"""
    max_rows: int = 64
    """rows of one forward"""
    forwards: int = 1
    """that may be under way at one time: more than one where the target's layers lie on several machines"""
    max_sessions: int = 64
    """that are computed at one time"""
    max_waiting: int = 0
    """sessions beyond these that may wait for room"""
    max_wait: float = 600.0
    """seconds that a new session may have to wait, as far as one can tell. Beyond, it is refused: who is served when
    nobody waits for the answer any more takes the room of those who would still be in time"""
    positions: int | None = None
    """that the model's cache holds, of all sessions together; None: no limit"""
    keeps: bool = False
    """the model can go on from the prefix of a session that is over (clause V-20)"""
    shares: bool = False
    """sessions that run can have the beginning of their prefixes in common"""
    remembers: bool = False
    """what was read of a text is scored without another forward"""
    checks: bool = False
    """the target promises equal bits, so that what other verifiers said can be held against it (clause V-21)"""
    state: Form | None = None
    """in which the target's state can leave it and come in; None: it stays where it is (clause ST-1)"""
    transferring: Transferring = field(default_factory=Transferring)
    """when to fetch state that others have"""
    notary: Notary | None = None
    """signs what is verified, for sessions that ask for it; None: such sessions are refused (clause V-24)"""
    batching: Callable[[int], Batching] = Fifo
    """makes what forms batches of at most ``max_rows``"""
    cache_layout: CacheLayout = field(default_factory=CacheLayout)


@dataclass(slots=True)
class VerifierCounters:
    """For status and benchmarks. ``forwards`` counts jobs that scored at least one session."""

    forwards: int = 0
    beside: int = 0
    """of these, how many began while another one was at other machines"""
    prefills: int = 0
    verdicts: int = 0
    rows: int = 0
    nodes: int = 0
    refused: int = 0
    followed: int = 0
    """positions computed for sessions that another verifier had"""
