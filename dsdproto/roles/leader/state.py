"""What a leader knows, and what it is about to say: the ground on which all its parts stand."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from dsdproto.effects import Deliver, Key, Speaker
from dsdproto.errors import PeerError
from dsdproto.policy._estimates import DrafterCosts
from dsdproto.policy._need import Need
from dsdproto.policy._planner import DraftPlanner
from dsdproto.policy.admission import Turnover
from dsdproto.policy.shared_prefixes import SharedPrefixes
from dsdproto.prefix import PrefixChain
from dsdproto.registry import ErrorCode, Role, Scope
from dsdproto.roles.leader.audit_book import AuditBook
from dsdproto.roles.leader.config import LeaderConfig
from dsdproto.roles.leader.links import Neighbour
from dsdproto.roles.leader.session import Note, Session
from dsdproto.roles.leader.totals import Totals
from dsdproto.trie import DraftTrie
from dsdproto.wire.messages import Attach, Hello


class Seat(NamedTuple):
    """Somebody's part in a session. What it takes to play it is in the session."""

    role: Role
    """a verifier that only follows the session is one of its ``followers``"""
    session: Session


@dataclass(slots=True)
class Balance:
    """What a leader knows of differences between its verifiers."""

    looked: float = 0.0
    uneven: dict[int, tuple[float, float]] = field(default_factory=dict)
    """by link: since when, and when last, rounds there took clearly longer than elsewhere"""
    began: float = 0.0
    """when the last move did"""


@dataclass(slots=True)
class Replay:
    """A finished answer on which the node's own drafter is measured."""

    attach: Attach
    tokens: tuple[int, ...]
    model: str
    costs: DrafterCosts
    key: Key | None = None
    """None until the replay starts"""
    scored: int = 0
    asked: float = 0.0


@dataclass(slots=True)
class LeaderState(Speaker):
    """The parts of a leader are functions over this. Nothing is returned and nobody is called back: what should happen
    goes into :attr:`out`, in order, and a session that may go on into :attr:`due`.
    """

    config: LeaderConfig
    open_channel: Callable[[int], int]
    sessions: dict[bytes, Session] = field(default_factory=dict)
    """by session id"""
    links: dict[int, Neighbour] = field(default_factory=dict)
    seats: dict[Key, Seat] = field(default_factory=dict)
    """who speaks in each channel"""
    met: dict[bytes, Hello] = field(default_factory=dict)
    """voters that it has or had a link to, by node id, the one that came or went last at the end (clause Q-4)"""
    totals: Totals = field(default_factory=Totals)
    """of the sessions that have ended"""
    turnover: Turnover = field(default_factory=Turnover)
    finished: int = 0
    refused: int = 0
    balance: Balance = field(default_factory=Balance)
    """which verifier has had more to do than others, and since when"""
    audits: AuditBook = field(default_factory=AuditBook)
    """spot checks"""
    shared_prefixes: SharedPrefixes = field(default_factory=SharedPrefixes)
    """which verifiers have read what sessions begin with"""
    changeovers: int = 0
    """sessions that went on at a verifier that had read along"""
    followed: int = 0
    """texts that followers have read, from ASSIGN to the first FOLLOWED"""
    followed_after: float = 0.0
    """seconds that this took, all together"""
    leaves: bool = False
    """this node is about to leave: its sessions are brought to their end, and no more are taken"""
    preferred: tuple[bytes, ...] = ()
    """node ids of the verifiers to ask, the best first; others get a session that none of these can take"""
    due: dict[bytes, Session] = field(default_factory=dict)
    """sessions whose next round may begin, once the event is dealt with"""
    needs: dict[str, Need] = field(default_factory=dict)
    """what a verifier can do, by the name of its target"""
    planners: dict[tuple[bytes, str], DraftPlanner] = field(default_factory=dict)
    """by node id of the verifier and name of the target, the most recently used last"""
    replay: Replay | None = None
    now: float = 0.0
    """time of the event being handled"""

    def seats_at(self, link: int) -> list[tuple[Key, Seat]]:
        """Whoever speaks on a link, in the order in which the channels were opened."""
        return [(key, seat) for key, seat in self.seats.items() if key[0] == link]

    def served_at(self, link: int) -> list[Session]:
        """Sessions that are verified by the node behind a link."""
        seats = [(key, seat.session) for key, seat in self.seats_at(link) if seat.role is Role.VERIFIER]
        return [session for key, session in seats if key not in session.followers]

    def mark_due(self, session: Session) -> None:
        """The session may go on: its next round begins once the event is dealt with, if nothing else is missing."""
        self.due[session.id] = session

    def note(self, text: str, session: bytes | None = None) -> None:
        """Tell the operator something."""
        self.out.append(Deliver(Note(text, session)))

    def new_trie(self, chain: PrefixChain) -> DraftTrie:
        """An empty one, below the end of ``chain``."""
        return DraftTrie(
            chain.position,
            chain.digest,
            max_nodes=self.config.trie_nodes,
            max_ahead=self.config.max_ahead,
            max_parked=0,
        )


def unexpected(message: object, clause: str, who: str) -> PeerError:
    """For a message that its sender should not have sent now."""
    text = f"{type(message).__name__} is not what {who} sends at this point"
    return PeerError(ErrorCode.MESSAGE_UNEXPECTED, clause, text, scope=Scope.SESSION)
