"""Choose how many forward passes (micro-batches) of a split model to keep in flight at once.

One pass visits the pipeline's machines in sequence while the others idle. Two passes with half of the sessions each
keep two machines busy, but each pass reads all weights again. While rows are cheap compared with reading the weights, a
single shared pass is just as fast for half of the work.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

from dsdproto.policy.cost import CostModel

MIN_SAVING = 0.1
"""Fraction of a round's time that an additional concurrent pass must save."""


def abreast(sessions: int, rows: int, machines: Sequence[Sequence[float]], away: float = 0.0) -> int:
    """Return the number of concurrent forward passes that minimizes the time of one round for all sessions.

    :param rows: total rows of all sessions.
    :param machines: for each machine, its seconds for 0, 1, 2, ... ``rows`` rows.
    :param away: seconds per round in which no machine computes: network latency, and the leader collecting drafts.
    """
    best, best_s = 1, 0.0
    for count in range(1, min(sessions, len(machines)) + 1):
        stage_s = [seconds[-(-rows // count)] for seconds in machines]
        elapsed = max(sum(stage_s) + away, count * max(stage_s))  # bound by latency, or by the busiest machine
        if count == 1 or elapsed < (1 - MIN_SAVING) * best_s:
            best, best_s = count, elapsed
    return best


@dataclass(slots=True)
class Stopwatch:
    """Measure the time that forward passes spend on the pipeline's first machine, which runs steps in FIFO order."""

    cost: CostModel = field(default_factory=CostModel)
    _submitted_at: dict[Hashable, float] = field(default_factory=dict)
    """time at which the current step was submitted, by job"""
    _spent: dict[Hashable, float] = field(default_factory=dict)
    """seconds spent on the steps so far, by job"""
    _idle_since: float = 0.0
    """when the last step ended"""

    def asked(self, job: Hashable, now: float) -> None:
        """Record that the next step of a job was submitted."""
        self._submitted_at[job] = now

    def answered(self, job: Hashable, now: float) -> None:
        """Record that the current step of a job has finished."""
        elapsed = now - max(self._submitted_at.pop(job, now), self._idle_since)
        self._spent[job] = self._spent.get(job, 0.0) + elapsed
        self._idle_since = now

    def ended(self, job: Hashable, rows: int) -> None:
        """Record that a job is complete. With ``rows`` 0 it is not a decode pass, and its time is discarded."""
        elapsed = self._spent.pop(job, 0.0)
        if rows:
            self.cost.observe(rows, elapsed)
