"""One run of one case: what the case may draw on, and what it leaves behind."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from math import inf

import trio

from conformance.case import Case
from conformance.referee import Breach, Referee
from conformance.stalls import NOTABLE
from conformance.verdict import Description, Failed, Finding, Inconclusive, Skipped, is_timeout
from conformance.wirelog import WireLog
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Error

STEP_SECONDS = 5.0
"""How long an awaited message may take, before patience."""
BUSY_SLOWDOWN = 2.0
"""Slowdown factor at or above which the machine counts as busy."""
NAMES = (16, 32)
"""Bytes of what a testee remembers a case by: the id of a session, a cache domain."""


class _Dice(random.Random):
    """Draws the same with every ``salt``, except for names."""

    salt = 0

    def randbytes(self, n: int) -> bytes:
        drawn = super().randbytes(n)
        return sha256(b"%d/%b" % (self.salt, drawn)).digest()[:n] if self.salt and n in NAMES else drawn


class Trial:
    """Given to the door for each case; cases reach it as ``t.trial``.

    :param seed: of the run. Everything random in a case comes from :attr:`rng` or :meth:`dice`, which depend on
        seed and case id.
    :param again: the case is asked for the second time. It tells the same story, under other names for its sessions, as
        the testee remembers the first ones.
    :param repeat: how many runs with this seed the testee has been through; each has other names, too.
    :param patience: factor on every time limit.
    :param clock: monotonic seconds.
    :param stalled: how many seconds the suite itself has stood still up to now; the end of the case moves by them.
    :param stalled_between: how many seconds it stood still between two readings of ``clock``.
    :param slowness: how much slower than alone the machine is now: another factor on the limits of steps.
    :param is_binding: whether a violation of this clause fails the testee in this run.
    :param starved: how many seconds the suite has waited for a core up to now.
    """

    def __init__(
        self,
        case: Case,
        *,
        seed: int,
        again: bool = False,
        repeat: int = 0,
        patience: float = 1.0,
        clock: Callable[[], float] = time.monotonic,
        stalled: Callable[[], float] = lambda: 0.0,
        slowness: Callable[[], float] = lambda: 1.0,
        starved: Callable[[], float] = lambda: 0.0,
        stalled_between: Callable[[float, float], float] = lambda begin, end: 0.0,
        is_binding: Callable[[str], bool] = lambda clause: True,
    ) -> None:
        self.case = case
        self.seed = seed
        self.patience = patience
        self.again = again
        self.source = f"{seed}/{case.id}"
        """what everything random in the case depends on"""
        self._salt = 2 * repeat + again
        self.rng = self.dice(self.source)
        self.wire = WireLog(clock)
        self.notes: list[str] = []
        self.findings: list[Finding] = []
        self.referee = Referee(
            lambda: patience * slowness(), lambda begin, end: stalled_between(self._start + begin, self._start + end)
        )
        """Hears all links of the case."""
        self.referee.mocks.subject = case.clauses
        self.referee.is_busy = lambda: self.is_busy or self.shares_node()
        self.shares_node: Callable[[], bool] = lambda: False
        """Returns whether other cases use the same node, whose work for them may block it."""
        self.history: list[Finding] = []
        """What it found, whatever the case is about."""
        self.offending_frames: dict[Finding, str] = {}
        """For those findings that a message revealed: a description of that message."""
        self.reached: tuple[tuple[str, str], ...] = ()
        """The conditions that a pairwise scenario brought about, as (factor, value)."""
        self.delays: list[str] = []
        """Signs that the testee was kept waiting, each as a part of a sentence. A failure's notes quote the first."""
        self._is_binding = is_binding
        self._clock = clock
        self._stalled, self._slowness, self._starved = stalled, slowness, starved
        self._start, self._stalled_before = clock(), stalled()
        self.limit = case.timeout * patience * slowness()
        """Seconds for the whole case."""
        self._end = self._start - stalled() + self.limit
        self.scope = trio.CancelScope()
        """Cancels a live case at its time limit."""

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop the case's time limit while it waits for other cases."""
        since, deadline, self.scope.deadline = trio.current_time(), self.scope.deadline, inf
        try:
            yield
        finally:
            waited = trio.current_time() - since
            self.scope.deadline, self._end = deadline + waited, self._end + waited

    def dice(self, seed: str | int) -> random.Random:
        """Randomness of its own for a part of the case. ``seed`` has to follow from :attr:`source`."""
        made = _Dice(seed)
        made.salt = self._salt
        return made

    def seconds(self, step: float = STEP_SECONDS) -> float:
        """How long to wait for one step: ``step`` times patience, more on a busy machine. Raises Inconclusive when the
        time of the case is over: what is awaited then would get less than its due."""
        if self.expired:
            raise Inconclusive(f"the case took longer than {self.limit:.0f} s; try a higher --patience")
        return step * self.patience * self._slowness()

    @property
    def slowness(self) -> float:
        """How much slower than alone the machine is now; 1.0: it has room."""
        return self._slowness()

    @property
    def stood_still(self) -> float:
        """Seconds for which the suite itself has stood still since the case began, in all."""
        return self._stalled() - self._stalled_before

    @property
    def is_busy(self) -> bool:
        """Whether the suite has measured load that may have delayed the node, or its own messages to the node."""
        return self.stood_still >= NOTABLE or self.slowness >= BUSY_SLOWDOWN

    def own_delay(self) -> Callable[[], float]:
        """Return a meter of the seconds that the suite itself loses from now on, stalled or waiting for a core."""
        stalled, starved = self._stalled(), self._starved()
        return lambda: max(self._stalled() - stalled, self._starved() - starved)

    @property
    def elapsed(self) -> float:
        """Seconds since the case began, in real time: what comes too *early* is measured by it."""
        return self._clock() - self._start

    @property
    def expired(self) -> bool:
        """Whether the time of the whole case is over."""
        return self._clock() - self._stalled() >= self._end

    @property
    def began(self) -> float:
        """When the case began, by the clock that it was given."""
        return self._start

    @property
    def violation(self) -> Breach | None:
        """The referee's first finding that fails the case for good, so that there is no point in continuing."""
        return next((each for each in self.referee.breaches if not each.timed and self._is_binding(each.clause)), None)

    def not_staged(self, reason: str) -> Inconclusive | Skipped:
        """Return what to raise if the node's legal choices avoided the case's situation: retry once, then skip."""
        return Skipped(reason) if self.again else Inconclusive(reason)

    def note(self, text: str) -> None:
        """A remark that stands in the report whatever the verdict is."""
        self.notes.append(text)

    def failed(self, clause: str, said: str, wanted: object = "", got: object = "") -> None:
        """A broken clause, without ending the case: for a case that goes through many vectors."""
        self.findings.append(Failed(clause, said, wanted, got).finding)

    def expect(self, clause: str, said: str, wanted: object, got: object, *, fields: str = "") -> None:
        """Ends the case with :class:`Failed` unless ``got == wanted``."""
        if got != wanted:
            raise Failed(clause, said, wanted, got, fields=fields)

    def expect_code(self, clause: str, said: str, wanted: ErrorCode, error: Error) -> None:
        """Ends the case with :class:`Failed` unless the ERROR has this code."""
        if error.code != wanted:
            raise Failed(clause, said, int(wanted), Description(str(int(error.code)), is_timeout(error)))
