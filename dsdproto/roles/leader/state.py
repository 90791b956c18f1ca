"""The mutable state and pending effects that all of the leader's modules share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from dsdproto._scheduler.autoscaling import CapacityModel
from dsdproto._scheduler.drafter import DrafterEstimate
from dsdproto._scheduler.migration import Move
from dsdproto._scheduler.planner import DraftPlanner, find_planner
from dsdproto.effects import Deliver, Key, Speaker
from dsdproto.errors import PeerError
from dsdproto.policy._continuations import Continuations
from dsdproto.policy.admission import Turnover
from dsdproto.policy.shared_prefixes import SharedPrefixes
from dsdproto.prefix import PrefixChain
from dsdproto.registry import ErrorCode, Role, Scope
from dsdproto.roles.leader._audit_queue import AuditQueue
from dsdproto.roles.leader.config import LeaderConfig
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Note, Session
from dsdproto.roles.leader.totals import Totals
from dsdproto.trie import DraftTrie, Subtree
from dsdproto.wire.messages import Assigned, Attach, Contract, Hello


class ChannelOwner(NamedTuple):
    """The role and session that a channel belongs to. The peer's detailed state is in the session."""

    role: Role
    """a hot standby verifier also has the role VERIFIER, and is listed in the session's ``followers``"""
    session: Session


@dataclass(slots=True)
class Balance:
    """State of load balancing between a leader's verifiers."""

    looked: float = 0.0
    """time of the last check for imbalance"""
    uneven: dict[int, tuple[float, float]] = field(default_factory=dict)
    """for each verifier's link, the first and the latest time at which it was clearly slower than other verifiers"""
    began: float = 0.0
    """start time of the last migration"""
    prefill_s: float = 0.0
    """seconds that its destination was expected to prefill, without a KV cache transfer; 0 if unknown"""
    propose: Callable[[LeaderState, list[Session]], list[tuple[Session, Move]]] | None = None
    confirm: Callable[[LeaderState, Session, int], bool] | None = None
    """a simulator's replacements for the scheduler's decisions to begin and to complete a migration"""


@dataclass(slots=True)
class Replay:
    """A finished response on which the node's own drafter is measured."""

    attach: Attach
    tokens: tuple[int, ...]
    model: str
    costs: DrafterEstimate
    key: Key | None = None
    """None until the replay starts"""
    scored: int = 0
    """number of ``tokens`` that the drafter's predictions have been compared with"""
    asked: float = 0.0
    """time at which the next prediction was requested"""


@dataclass(slots=True)
class Probe:
    """A few synthetic rounds that time an idle verifier."""

    key: Key
    contract: Contract
    chain: PrefixChain
    planner: DraftPlanner
    rows: tuple[int, ...]
    """batch size of each round, in tokens"""
    asked: float
    """time of the last request"""
    limits: Assigned | None = None
    round: int = 0
    subtree: Subtree | None = None
    """the draft tree of the last verification request"""


@dataclass(slots=True)
class Batch:
    """Sessions whose next VERIFY messages are sent together."""

    ready: dict[bytes, Session] = field(default_factory=dict)
    awaited: Session | None = None
    """one whose verdict or drafts they were last found to wait for"""
    drafts_due: float = 0.0
    """until when they wait for a remote drafter; 0 if they do not"""


@dataclass(slots=True)
class LeaderState(Speaker):
    """State that the leader's functions operate on. They use no callbacks: they append effects to :attr:`out`, in
    order, and add sessions that can continue to :attr:`due`.
    """

    config: LeaderConfig
    open_channel: Callable[[int], int]
    sessions: dict[bytes, Session] = field(default_factory=dict)
    """running sessions by id"""
    links: dict[int, Peer] = field(default_factory=dict)
    """connected peers, by link number"""
    seats: dict[Key, ChannelOwner] = field(default_factory=dict)
    """the role and session of each channel"""
    met: dict[bytes, Hello] = field(default_factory=dict)
    """current and past voters by node id, ordered by their last connect or disconnect (clause Q-4)"""
    totals: Totals = field(default_factory=Totals)
    """counters of the sessions that have ended"""
    turnover: Turnover = field(default_factory=Turnover)
    """estimates when a refused client should retry"""
    finished: int = 0
    refused: int = 0
    balance: Balance = field(default_factory=Balance)
    """which verifiers are more loaded than others, and since when"""
    audits: AuditQueue = field(default_factory=AuditQueue)
    """pending audits and their results"""
    shared_prefixes: SharedPrefixes = field(default_factory=SharedPrefixes)
    """index of the prefixes that each verifier has cached"""
    changeovers: int = 0
    """number of times that a session switched to a standby verifier"""
    followed: int = 0
    """number of prefills that standby verifiers completed, each from ASSIGN to the first acknowledgment (FOLLOWED)"""
    followed_after: float = 0.0
    """total seconds of those prefills"""
    leaves: bool = False
    """whether this node is draining: running sessions finish, and new ones are refused"""
    continuations: Continuations = field(default_factory=Continuations, init=False)
    preferred: tuple[bytes, ...] = ()
    """node ids of the verifiers to schedule by measurement; others get a session only if none of these can take it"""
    batches: dict[tuple[int, str], Batch] = field(default_factory=dict)
    """by the verifier's link and the model"""
    due: dict[bytes, Session] = field(default_factory=dict)
    """sessions whose next round may begin after the current event is handled"""
    needs: dict[str, CapacityModel] = field(default_factory=dict)
    """capacity model of one verifier, by target name"""
    planners: dict[tuple[bytes, str], DraftPlanner] = field(default_factory=dict)
    """speculation planners by (verifier's node id, target name), the most recently used last"""
    replay: Replay | None = None
    now: float = 0.0
    """time of the event being handled"""
    probes: dict[int, Probe] = field(default_factory=dict)
    """running probes by link"""
    active_at: float = -inf
    """latest time at which the scheduler saw a session"""
    latest_target: str = ""
    """model name of the latest session"""
    verifiers: dict[int, Peer] = field(default_factory=dict)
    """those ``links`` that have the verifier role. Each client has a link too, so rounds must not scan them all"""

    def planner_at(self, link: int, model: str) -> DraftPlanner:
        """Return the measurements of a target on the verifier behind ``link``."""
        return find_planner(self.planners, self.links[link].node_id, model)

    def seats_at(self, link: int) -> list[tuple[Key, ChannelOwner]]:
        """Return ((link, channel), owner) for each channel on a link, in the order in which they were opened."""
        return [(key, owner) for key, owner in self.seats.items() if key[0] == link]

    def served_at(self, link: int) -> list[Session]:
        """Return the sessions that the node on ``link`` verifies, except those for which it is only a standby."""
        return [*self.links[link].served.values()] if link in self.links else []

    def mark_due(self, session: Session) -> None:
        """Schedule the session's next round for after the current event, if it is ready by then."""
        self.due[session.id] = session

    def note(self, text: str, session: bytes | None = None) -> None:
        """Emit a log message for the operator."""
        self.out.append(Deliver(Note(text, session)))

    def new_trie(self, chain: PrefixChain) -> DraftTrie:
        """Return an empty draft trie rooted at the end of ``chain``."""
        return DraftTrie(
            chain.position,
            chain.digest,
            max_nodes=self.config.trie_nodes,
            max_ahead=self.config.max_ahead,
            max_parked=0,
        )


def unexpected(message: object, clause: str, who: str) -> PeerError:
    """Return the error for a message that is not allowed in the current state."""
    text = f"{type(message).__name__} is not expected from {who} at this point"
    return PeerError(ErrorCode.MESSAGE_UNEXPECTED, clause, text, scope=Scope.SESSION)
