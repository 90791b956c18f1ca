"""Session state for round-level simulation, shared by the leader and its verifier.

This simulation steps through draft-and-verify rounds without real tokens or messages. Drafts are represented by scores
(quantized negative log probabilities of acceptance), and links only delay what is sent on them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Protocol

from dsdplab.simulator.plan._transit import OneWayLink
from dsdplab.simulator.plan.driver import Ask
from dsdplab.simulator.plan.rounds._drafters import NEVER, Draft, Drafter
from dsdplab.simulator.plan.world import PlanWorld
from dsdproto.policy.acceptance import AcceptanceEstimator
from dsdproto.policy.lag import LagEstimator
from dsdproto.policy.windows import Sized, WindowPolicy
from dsdproto.roles.leader.session import WASTE_CAUSES


@dataclass(slots=True, eq=False)
class PendingRequest(Ask):
    """A client request in progress, and the link that carries its tokens back to the client."""

    back: OneWayLink | None = None
    late: int = 0
    """Number of token blocks in flight to the client. Later blocks must queue after them."""


class _Leader(Protocol):
    world: PlanWorld

    # Callback for the arrival of drafts that the session is waiting for.
    def heard(self, session: Session) -> None: ...


@dataclass(slots=True, eq=False)
class DrafterHandle:
    """The leader's state for a session's drafter."""

    leader: _Leader
    session: Session
    drafter: Drafter
    name: str
    """Name of the drafter's node."""
    to: OneWayLink | None  # from the leader to the drafter
    last_sent: tuple[int, int]
    """The flow control limits last sent to the drafter: (credit, window), in draft tokens."""
    draft: Draft = field(init=False)
    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    lag: LagEstimator = field(default_factory=LagEstimator)
    sent: int = 0
    """Number of draft tokens proposed so far."""
    rounds: int = 0
    """Rounds in which the drafter proposed, or had drafts verified."""
    help: float = 1.0
    """Moving average of accepted drafts per such round."""
    spoke: bool = False
    """Whether the drafter has proposed since the leader last sent it verified tokens (ADVANCE)."""
    coming: deque[tuple[int, float, int, list[int], int]] = field(default_factory=deque)
    """Unprocessed proposals: (order, arrival time, position, scores, first wrong position)."""

    def hears(self, at: float, position: int, scores: list[int], wrong: int) -> None:
        """Queue a proposal. The leader processes it when it next looks for drafts, or on arrival if it is waiting."""
        order = self.leader.world.turn()  # Simultaneous arrivals are processed in the order they were sent.
        self.coming.append((order, at, position, scores, wrong))
        if self.session.waits:
            self.leader.world.at_turn(at, order, self.leader.heard, self.session)


@dataclass(slots=True, eq=False)
class Session:
    """One stream's state at its leader and verifier. The batching and admission policies read it too."""

    question: PendingRequest
    key: Hashable
    """The request's number."""
    prompt: int
    position: int
    """Length of the verified prefix."""
    end: int
    """Position at which the stream ends."""
    since: float
    """Time at which the session was opened."""
    room: int
    """Maximum positions that the next request may use after the prefix."""
    window: WindowPolicy
    seat: DrafterHandle | None = None
    scores: list[int] = field(default_factory=list)
    """Scores of the received drafts, which form a chain after the prefix."""
    costs: list[int] = field(default_factory=list)
    """Calibrated costs of those drafts, computed on demand."""
    wrong: int = NEVER
    """First position at which the chain differs from the target."""
    rounds: int = 0
    verified: int = 0
    accepted: int = 0
    drafted: int = 0
    waste: list[int] = field(default_factory=lambda: [0] * len(WASTE_CAUSES))
    counts: bool = False
    """Whether the window policy uses only the number of drafts, and ignores their scores."""
    overhead: float = 0.0
    """Moving average of the seconds per round outside the forward pass."""
    verified_at: float = 0.0
    waited: bool = False
    """Whether a wait for drafts has already timed out in this round."""
    alarm: float | None = None
    """Deadline for waiting for drafts."""
    waits: bool = False
    """Whether the session is waiting for drafts before its next request."""
    nodes: int = 0
    """Number of drafts being verified."""
    path: int = 0
    """Number of those drafts that are accepted."""
    step: int = 0
    """Number of tokens that the round yields."""
    cached: int = 0
    """Number of positions in the verifier's KV cache."""
    asked_at: float = 0.0
    answered: float | None = None
    """Time of the previous verdict. Cleared by the next request."""
    returns: float | None = None
    """Moving average of the seconds from a verdict to the next request."""
    idle_since: float | None = None
    told: tuple[float, int] = (0.0, 0)
    """Time of the last progress report (WAIT) sent to the client, and the positions cached by then."""

    def __post_init__(self) -> None:
        self.counts = type(self.window).choose is Sized.choose

    @property
    def missing(self) -> int:
        """Number of prefix positions still to prefill. The last position is left for the next verification."""
        missing = self.position - 1 - self.cached
        return missing if missing > 0 else 0

    @property
    def rows(self) -> int:
        """Rows that the next request adds to a batch: its drafts, the last prefix token and any uncached ones."""
        uncached = self.position - self.cached
        return self.nodes + (uncached if uncached > 1 else 1)

    @property
    def context(self) -> int:
        return self.position

    @property
    def size(self) -> int:
        """Maximum KV cache positions that the next request needs."""
        return self.position + self.room

    @property
    def grown(self) -> int:
        """Number of tokens generated so far."""
        return self.position - self.prompt

    @property
    def left(self) -> int:
        """Number of tokens still to generate."""
        return self.end - self.position
