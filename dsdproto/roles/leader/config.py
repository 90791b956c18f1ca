"""Leader configuration: limits, timeouts and scheduling policies."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from dsdproto.policy._followers import FollowerPolicy
from dsdproto.policy._migration import Placement
from dsdproto.policy.routing import Router, ShortestQueue
from dsdproto.policy.windows import Adaptive, WindowPolicy


class _Scheduled(ShortestQueue):
    """Stands for the scheduler, which leaves the shortest queue only for a verifier that is clearly faster."""


@dataclass(frozen=True, slots=True)
class LeaderConfig:
    """A leader's limits and policies. None of them changes the generated tokens."""

    max_sessions: int = 256
    max_drafters: int = 8
    credit: int = 48
    """draft nodes that one drafter may have outstanding in one session"""
    window: int = 8
    """nodes that a drafter is asked to send at once"""
    width: int = 3
    """children of a node that drafters may propose; 1 asks for chains"""
    never_slower: bool = True
    """let the cost model schedule and pause drafters (clause L-19); False: they run all the time"""
    window_policy: Callable[[], WindowPolicy] = Adaptive
    """factory for each session's policy on what to verify, what to wait for, and how far drafters may run ahead"""
    router: Router = field(default_factory=_Scheduled)
    """policy that picks a verifier for a session; by default, the scheduler's estimate of the completion time"""
    trie_nodes: int = 256
    """maximum nodes in a session's draft trie"""
    max_ahead: int = 64
    verifier_patience: float = 10.0
    """seconds that a session waits for a verifier before it fails (clause L-4)"""
    answer_patience: float = 60.0
    """seconds that a verifier may take to answer ASSIGN or VERIFY (clause L-8)"""
    useless_messages: int = 64
    """PROPOSE messages without any new node that a drafter may send between two ADVANCE messages (clause D-19)"""
    hopeless: float = 0.03
    """accepted tokens per round below which a drafter is detached"""
    hopeless_after: int = 48
    """rounds before that threshold applies"""
    group_size: int = 3
    """voters per session under the `quorum` profile, including this node; must be odd (clause Q-1)"""
    pipeline: int = 16
    """blocks that may wait for votes before rounds pause (clause Q-36)"""
    vote_patience: float = 2.0
    """seconds that a voter may take to answer ENLIST or PREPARE (clause Q-44)"""
    gather_for: float = 0.1
    """window after a PREPARE, in seconds, during which verified tokens are batched for the next one (Q-36)"""
    tell_within: float = 0.25
    """seconds that a COMMIT may be delayed so that it can be sent with the next block (clause Q-39)"""
    resign_after: float = 2.0
    """seconds without a majority before the leader gives up (clause Q-43)"""
    max_followers: int = 2
    """maximum hot standby verifiers per session; the client may allow fewer (clause L-1)"""
    following: FollowerPolicy = field(default_factory=FollowerPolicy)
    """policy for when to use a follower, and which verifier"""
    placement: Placement | None = field(default_factory=Placement)
    """policy for migrating running sessions to a less loaded verifier; None disables migration"""
    secret: bytes = field(default=b"", repr=False)
    """stable secret of this node, used to derive unguessable cache domains (clause V-20) and to sample sessions for
    audits"""
    audit: float = 0.0
    """fraction of responses that a second verifier audits, 0 to 1 (clause L-22)"""
    shared_cores: bool = False
    """whether its verifiers are processes on this node's cores, so that its own drafter may take turns with them"""
