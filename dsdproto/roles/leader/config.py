"""What a leader can be told: limits, patience, and the policies that decide for it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from dsdproto.policy.following import Following
from dsdproto.policy.placement import Placement
from dsdproto.policy.routing import Router, ShortestQueue
from dsdproto.policy.windows import Adaptive, WindowPolicy


@dataclass(frozen=True, slots=True)
class LeaderConfig:
    """A leader's limits and policies. None of them changes a stream."""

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
    """makes one for each session: what to verify, what to wait for, how far drafters may run ahead"""
    router: Router = field(default_factory=ShortestQueue)
    """which of several verifiers gets a session"""
    trie_nodes: int = 256
    max_ahead: int = 64
    verifier_patience: float = 10.0
    """seconds that a session waits for a verifier before it fails (clause L-4)"""
    answer_patience: float = 60.0
    """seconds that a verifier may take to answer ASSIGN or VERIFY (clause L-8)"""
    useless_messages: int = 64
    """PROPOSE messages without any new node that a drafter may send between two ADVANCE messages (clause D-19)"""
    hopeless: float = 0.03
    """accepted tokens per round below which a drafter is sent away"""
    hopeless_after: int = 48
    """rounds that it gets to prove itself"""
    group_size: int = 3
    """voters of a session under the `quorum` profile; odd, this node's included (clause Q-1)"""
    pipeline: int = 16
    """blocks that may wait for votes before rounds pause (clause Q-36)"""
    vote_patience: float = 2.0
    """seconds that a voter may take to answer ENLIST or PREPARE (clause Q-44)"""
    gather_for: float = 0.1
    """seconds between two PREPAREs of a session within which verified tokens wait for more to come along (Q-36)"""
    tell_within: float = 0.25
    """seconds that the news of a commit may wait for a block to travel with (clause Q-39)"""
    resign_after: float = 2.0
    """seconds without a majority before the leader gives up (clause Q-43)"""
    max_followers: int = 2
    """verifiers that may read along in one session, where its client allows that many (clause L-1)"""
    following: Following = field(default_factory=Following)
    """when it is worth that, and which of them do"""
    placement: Placement | None = field(default_factory=Placement)
    """when a running session moves to a verifier that has less to do; None: never"""
    secret: bytes = field(default=b"", repr=False)
    """only this node knows it, and it stays the same: for names that others must not guess (clause V-20), and for the
    choice of streams that are checked"""
    audit: float = 0.0
    """share of its streams that another verifier checks, 0 to 1 (clause L-22)"""
