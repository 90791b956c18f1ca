"""A stream as its leader and its verifier know it, and the drafter that works for it."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Protocol

from dsdplab.simulator.plan.driver import Ask
from dsdplab.simulator.plan.lanes import Lane
from dsdplab.simulator.plan.rounds.drafting import NEVER, Draft, Drafter
from dsdplab.simulator.plan.world import PlanWorld
from dsdproto.policy.acceptance import AcceptanceEstimator
from dsdproto.policy.lag import LagEstimator
from dsdproto.policy.windows import Sized, WindowPolicy
from dsdproto.roles.leader.session import WASTE_CAUSES


@dataclass(slots=True, eq=False)
class Question(Ask):
    """A request under way, and the way on which its tokens come."""

    back: Lane | None = None
    late: int = 0
    """blocks on the heap, which have to come before those behind them"""


class _Leader(Protocol):
    world: PlanWorld

    def heard(self, session: Session) -> None: ...


@dataclass(slots=True, eq=False)
class Seat:
    """The drafter of a session, as its leader knows it."""

    leader: _Leader
    session: Session
    drafter: Drafter
    name: str
    """of the drafter's node"""
    to: Lane | None
    last_sent: tuple[int, int]
    """credit and window, as it knows them"""
    draft: Draft = field(init=False)
    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    lag: LagEstimator = field(default_factory=LagEstimator)
    sent: int = 0
    """nodes that it proposed so far"""
    rounds: int = 0
    """in which it proposed, or in which nodes of its were verified"""
    help: float = 1.0
    """accepted nodes per such round, smoothed"""
    spoke: bool = False
    """it proposed since the last ADVANCE"""
    coming: deque[tuple[int, float, int, list[int], int]] = field(default_factory=deque)
    """proposals that the leader has yet to take: their turn, arrival, position, scores, where they are wrong"""

    def hears(self, at: float, position: int, scores: list[int], wrong: int) -> None:
        """A proposal will arrive. The leader takes it when it looks for drafts, or at once if it waits for them."""
        turn = self.leader.world.turn()  # Two that arrive at the same moment are heard in the order of the wire.
        self.coming.append((turn, at, position, scores, wrong))
        if self.session.waits:
            self.leader.world.at_turn(at, turn, self.leader.heard, self.session)


@dataclass(slots=True, eq=False)
class Session:
    """A stream, as its leader and its verifier know it. It is also what batchers and admission look at."""

    question: Question
    key: Hashable
    """number of the request"""
    prompt: int
    position: int
    """length of the verified prefix"""
    end: int
    """at which the stream ends"""
    since: float
    room: int
    """positions that its next request may take behind the prefix"""
    window: WindowPolicy
    seat: Seat | None = None
    scores: list[int] = field(default_factory=list)
    """of the drafts at hand, a chain from the prefix on"""
    costs: list[int] = field(default_factory=list)
    """what the leader makes of them, as far as it had to choose among them"""
    wrong: int = NEVER
    """first position at which that chain is not what the target says"""
    rounds: int = 0
    verified: int = 0
    accepted: int = 0
    drafted: int = 0
    waste: list[int] = field(default_factory=lambda: [0] * len(WASTE_CAUSES))
    counts: bool = False
    """its window only asks how many drafts there are, whatever they are worth"""
    overhead: float = 0.0
    """seconds of a round besides the forward, smoothed"""
    verified_at: float = 0.0
    waited: bool = False
    alarm: float | None = None
    """when waiting for drafts is in vain"""
    waits: bool = False
    """for drafts, before it asks the verifier"""
    nodes: int = 0
    """that are being verified"""
    path: int = 0
    """how many of them are accepted"""
    step: int = 0
    """tokens that the round brings"""
    cached: int = 0
    """positions that the verifier has computed"""
    asked_at: float = 0.0
    answered: float | None = None
    """when the verdict before came, until the next request"""
    returns: float | None = None
    """seconds from a verdict to the next request, usually"""
    idle_since: float | None = None
    told: tuple[float, int] = (0.0, 0)
    """when its client heard last that the verifier is at work, and how much of the prefix was read by then"""

    def __post_init__(self) -> None:
        self.counts = type(self.window).choose is Sized.choose

    @property
    def missing(self) -> int:
        """Prefix positions not computed yet; the last one always belongs to the next score."""
        missing = self.position - 1 - self.cached
        return missing if missing > 0 else 0

    @property
    def rows(self) -> int:
        """Of its next request, in a forward: its drafts, the prefix end, and what is missing of the prefix."""
        beyond = self.position - self.cached
        return self.nodes + (beyond if beyond > 1 else 1)

    @property
    def context(self) -> int:
        return self.position

    @property
    def size(self) -> int:
        """Positions that its next request may take."""
        return self.position + self.room

    @property
    def grown(self) -> int:
        return self.position - self.prompt

    @property
    def left(self) -> int:
        return self.end - self.position
