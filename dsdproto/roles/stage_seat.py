"""A stage as its head sees it: rows that are to go there, and how long answers take (SPEC.md, LY-5, LY-7 and LY-8)."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from dsdproto.effects import Key
from dsdproto.errors import PeerError
from dsdproto.policy.cost import CostModel
from dsdproto.registry import MAX_ROWS, UNANSWERED_ROWS, ErrorCode, Scope
from dsdproto.roles.work import LayersWork
from dsdproto.wire.messages import Passed, Rows

ROUNDS = 8
"""Usual times that an answer may take while somebody else could give it."""
LEAST = 1.0
"""Seconds that any answer may take."""
UNKNOWN = 10.0
"""Seconds for the first answers, of which nothing is known yet."""
SEATING = 60.0
"""Seconds that a stage may take to make room."""
GAIN = 0.2
FIXED = 8
"""Rows that a message costs by itself, roughly."""


@dataclass(frozen=True, slots=True, eq=False)
class Piece:
    """Some rows of a forward."""

    of: list[bytes | None]
    """where the result belongs"""
    number: int
    work: LayersWork
    turn: int
    """of its part: what was asked before a stage was lost is void"""


@dataclass(slots=True, eq=False)
class StageSeat:
    """One stage, for the layers that it computes here."""

    key: Key
    name: str
    """of its machine, for people"""
    first: int
    last: int
    """exclusive"""
    most: int
    """bytes of rows that fit into a message there, and into its answer"""
    since: float
    seated: bool = False
    job: int = 0
    queue: deque[Piece] = field(default_factory=deque)
    _unanswered: deque[tuple[Piece, bool, float]] = field(default_factory=deque)
    """whether rows are to come back, and when it was sent"""
    _answered: float = 0.0
    """when the last answer came"""
    cost: CostModel = field(default_factory=CostModel)
    away: float = 0.0
    """seconds that rows and their answer are on their way, smoothed"""
    _pace: float = 0.0
    """seconds for a row, the slowest of late; 0: unknown"""
    last_s: float = 0.0
    """seconds that the last answer took, with the link but without waiting for earlier answers"""

    def next(self, now: float, back: bool) -> Rows | None:
        """What it is sent now; None: nothing waits, or it has enough to do.

        :param back: somebody else has to compute on with what it gives.
        """
        if not self.queue or len(self._unanswered) >= UNANSWERED_ROWS:
            return None
        piece = self.queue.popleft()
        self.job += 1
        work, back = piece.work, back or piece.work.wanted
        self._unanswered.append((piece, back, now))
        return Rows(job=self.job, slots=work.slots, parents=work.parents, rows=work.rows, quiet=None if back else 1)

    def passed(self, passed: Passed, now: float) -> Piece:
        """What an answer belongs to. Raises PeerError for one that nothing was asked for."""
        due = self.job - len(self._unanswered) + 1
        if not self._unanswered or passed.job != due:
            text = f"an answer to job {passed.job}, where {due} is next"
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "LY-5", text, scope=Scope.SESSION)
        piece, back, sent = self._unanswered.popleft()
        size = len(piece.work.rows) if back else 0
        if len(passed.rows) != size:
            text = f"{len(passed.rows)} bytes of rows, {size} are due"
            raise PeerError(ErrorCode.MESSAGE_INVALID, "LY-5", text, scope=Scope.SESSION)
        # What waited for the answer before did not take that long itself.
        seconds = now - max(sent, self._answered)
        self._pace = max(seconds / (len(piece.work.slots) + FIXED), 0.9 * self._pace)
        self._answered, self.last_s = now, seconds
        took = seconds if passed.compute_us is None else min(passed.compute_us / 1e6, seconds)
        self.cost.observe(len(piece.work.slots), took)
        self.away += GAIN * (seconds - took - self.away)
        return piece

    @property
    def busy(self) -> bool:
        """It has enough to do for now."""
        return len(self.queue) + len(self._unanswered) >= UNANSWERED_ROWS

    def refuses(self, now: float) -> bool:
        """It has not said whether it takes the seat, and will not."""
        return not self.seated and now >= self.since + SEATING

    @property
    def late(self) -> float | None:
        """When it will have taken too long; None: nothing is asked of it."""
        if not self.seated:
            return self.since + UNKNOWN
        if not self._unanswered:
            return None
        piece, _, sent = self._unanswered[0]
        usual = ROUNDS * self._pace * (len(piece.work.slots) + FIXED)
        return max(sent, self._answered) + (max(LEAST, usual) if usual else UNKNOWN)


def cut(work: LayersWork, most: int) -> list[LayersWork]:
    """The same rows in pieces of at most ``most`` bytes, or of one row."""
    size = len(work.rows) // len(work.slots)
    step = min(max(1, most // size), MAX_ROWS)
    pieces = []
    for at in range(0, len(work.slots), step):
        rows = work.rows[at * size : (at + step) * size]
        pieces.append(LayersWork(work.slots[at : at + step], work.parents[at : at + step], rows, work.wanted))
    return pieces
