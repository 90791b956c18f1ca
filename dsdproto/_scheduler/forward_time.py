"""Estimate a verifier's forward pass time by number of rows, and how much concurrent drafters slow it down.

A leader never sees a controlled experiment: rows, context length and machine load all change together. Separate means
per row count would compare old passes with new ones. So a Kalman filter splits the logarithm of each time into::

    single-row time (drifts quickly) + growth up to this row count (drifts slowly) + slowdown by running drafters

The state vector holds, in order: the single-row time at the current context length, the growth between each two
adjacent row counts in ``tuning.KNOTS``, the slowdowns by colocated and by remote drafters, and the exponent with which
the time grows with the context.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field
from enum import IntEnum
from functools import lru_cache
from itertools import pairwise
from math import exp, hypot, log, log1p, sqrt

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Ratio


class Contender(IntEnum):
    """Drafters that may compete with the target for cores or memory bandwidth. Values index the state vector."""

    COLOCATED = len(tuning.KNOTS)
    REMOTE = len(tuning.KNOTS) + 1
    """drafters on another node, which may still be a process on the same machine"""


_SPANS = [log(high / low) for low, high in pairwise(tuning.KNOTS)]
_PRIOR_GROWTH = [log(b / a) for a, b in pairwise([1 + tuning.PRIOR_ROW_COST * (rows - 1) for rows in tuning.KNOTS])]
_PRIOR_MEAN = [0.0, *_PRIOR_GROWTH, log(1.5), 0.0, 0.3]
_PRIOR_VARIANCE = [100.0, *[(0.25 * span) ** 2 for span in _SPANS], 0.4**2, 0.4**2, 0.25**2]
_DRIFT = [0.02**2, *[(0.004 * span) ** 2 for span in _SPANS], 0.004**2, 0.004**2, 0.002**2]
"""Variance that each variable gains per forward pass."""
SIZE = len(_PRIOR_MEAN)
CONTEXT = SIZE - 1
"""Index of the context exponent in the state vector. The entries before it are stored across restarts."""


def _prior_covariance() -> list[list[float]]:
    # Where the first rows are expensive, later ones probably are too.
    common = [0.0, *[0.3 * span for span in _SPANS], 0.0, 0.0, 0.0]
    return [[common[i] * common[j] + (i == j) * _PRIOR_VARIANCE[i] for j in range(SIZE)] for i in range(SIZE)]


@lru_cache(maxsize=512)
def _segment(rows: int) -> tuple[int, float]:
    """Return the state index of the row count interval that contains ``rows``, and the interpolation weight in it."""
    rows = min(rows, tuning.KNOTS[-1])
    index = max(bisect_left(tuning.KNOTS, rows), 1)
    return index, log(rows / tuning.KNOTS[index - 1]) / _SPANS[index - 1]


@dataclass(slots=True)
class ForwardTime:
    """Forward pass times of one target on one verifier, in seconds."""

    mean: list[float] = field(default_factory=_PRIOR_MEAN.copy)
    covariance: list[list[float]] = field(default_factory=_prior_covariance)
    passes: int = 0
    baselines: int = 0
    """number of single-row passes during which no drafter ran"""
    since_baseline: int = 0
    context: int = 0
    """context length, in tokens, to which the single-row time refers"""
    error: float = sqrt(tuning.NOISE)
    """standard deviation of the logarithm of a pass time, as of the last measurement"""

    def observe(self, rows: int, seconds: float, running: tuple[Contender, ...] = ()) -> None:
        """Record a pass of at least one row, during which the ``running`` drafters had credit."""
        covariance, (last, share) = self.covariance, _segment(rows)
        for index, drift in enumerate(_DRIFT):
            if covariance[index][index] < _PRIOR_VARIANCE[index]:
                covariance[index][index] += drift

        def project(values: list[float]) -> float:
            return sum(values[:last]) + share * values[last] + sum([values[each] for each in running])

        error = log(seconds) - project(self.mean)
        is_baseline = rows == 1 and not running
        cross_cov = [row[0] if is_baseline else project(row) for row in covariance]
        # A drafter runs for only a part of some passes, so the larger its slowdown, the more that varies.
        variance = project(cross_cov) + tuning.NOISE + sum([0.5 * self.mean[each] ** 2 for each in running])
        outlier = error * error > tuning.OUTLIER_SIGMAS**2 * variance
        if outlier:
            variance = (error / tuning.OUTLIER_SIGMAS) ** 2
        gains = [each / variance for each in cross_cov]
        self.mean = [value + gain * error for value, gain in zip(self.mean, gains)]
        self.covariance = [
            [c - gain * s for c, s in zip(row, cross_cov)] if gain else row for row, gain in zip(covariance, gains)
        ]
        # While drafters run, the time of a whole pass is known better than the single-row time.
        remaining = min(self.covariance[0][0], project(cross_cov) * (1.0 - project(gains)))
        self.error = sqrt(abs(remaining) + tuning.NOISE)
        if outlier:  # If it happens again, the machine's load has changed.
            self.covariance[0][0] += variance
        self.passes += 1
        self.since_baseline += 1
        if is_baseline:
            self.baselines, self.since_baseline = self.baselines + 1, 0

    def expect_new_level(self, sigma: float = 0.15) -> None:
        """Allow for a jump of all times, as after a pause. ``sigma`` is that of their logarithm."""
        self.covariance[0][0] += sigma**2

    def set_context(self, context: int) -> None:
        """Rescale the single-row time to another context length. The next passes then correct the exponent too."""
        step = log1p(context / tuning.CONTEXT_SCALE) - log1p(self.context / tuning.CONTEXT_SCALE)
        self.context = context
        # A change of load at the same moment can push the exponent out of the physically possible range.
        self.mean[CONTEXT] = self._exponent
        self.mean[0] += step * self.mean[CONTEXT]
        covariance = self.covariance
        covariance[0] = [level + step * other for level, other in zip(covariance[0], covariance[CONTEXT])]
        for row in covariance:
            row[0] += step * row[CONTEXT]

    @property
    def _exponent(self) -> float:
        return min(max(self.mean[CONTEXT], 0.0), 1.0)

    def context_factor(self, context: int) -> float:
        """Return how many times as long a pass takes after ``context`` tokens as after none."""
        return exp(self._exponent * log1p(context / tuning.CONTEXT_SCALE))

    def seconds(self, rows: int) -> float:
        """Return the expected time of a pass with at least one row, while no drafter runs."""
        last, share = _segment(rows)
        growth = sum(self.mean[1:last]) + share * self.mean[last]
        return exp(self.mean[0] + max(growth, 0.0)) * max(rows / tuning.KNOTS[-1], 1.0)

    def forget(self, contender: Contender) -> None:
        """Reset a slowdown, because other drafters are involved now."""
        self.mean[contender] = _PRIOR_MEAN[contender]
        for index in range(SIZE):
            self.covariance[index][contender] = self.covariance[contender][index] = 0.0
        self.covariance[contender][contender] = _PRIOR_VARIANCE[contender]

    @classmethod
    def restored(cls, mean: list[float]) -> ForwardTime:
        """Resume from stored estimates, with enough variance to track a change of thread count or device."""
        covariance = [[0.1 * value for value in row] for row in _prior_covariance()]
        covariance[CONTEXT][CONTEXT] = _PRIOR_VARIANCE[CONTEXT]
        return cls([*mean, _PRIOR_MEAN[CONTEXT]], covariance, passes=1)

    @property
    def single_row(self) -> float:
        """Time of one row while no drafter runs; 0 before the first measurement."""
        return exp(self.mean[0]) if self.passes else 0.0

    @property
    def without_context(self) -> float:
        """:attr:`single_row` at the start of a text, which is comparable between machines."""
        return self.single_row / self.context_factor(self.context)

    def slowdown(self, contender: Contender, sigmas: float = 0.0) -> float:
        """Return the factor (at least 1) by which a contender slows a pass, plus ``sigmas`` standard deviations."""
        return exp(max(self.mean[contender] + sigmas * sqrt(abs(self.covariance[contender][contender])), 0.0))

    def curve(self, max_rows: int, sessions: int = 1) -> list[float]:
        """Return the times of passes with 1 to ``max_rows`` rows for each of ``sessions``, while no drafter runs."""
        totals, level, variance = [self.mean[0]], self.mean[0], 0.0
        for index in range(1, _segment(max(sessions * max_rows, 1))[0] + 1):
            row = self.covariance[index]
            level, variance = level + self.mean[index], variance + 2.0 * sum(row[1:index]) + row[index]
            totals.append(max(level - tuning.OPTIMISM_SIGMAS * sqrt(abs(variance)), totals[-1]))
        segments = map(_segment, range(sessions, sessions * max_rows + 1, sessions))
        return [exp(totals[last - 1] + share * (totals[last] - totals[last - 1])) for last, share in segments]


@dataclass(slots=True)
class ChunkTime:
    """Times of prefill chunks, in seconds: a pass is bound either by streaming the weights or by computing its rows.

    :class:`ForwardTime` learns each row count from its neighbors in time, which suits the mixed passes of decoding. A
    prefill is a long run of one size, in which it cannot tell a change of load from the cost of that size.
    """

    weights: Ratio = field(default_factory=Ratio)
    row: Ratio = field(default_factory=Ratio)

    def observe(self, rows: int, seconds: float) -> None:
        """Record a pass of at least one row."""
        if rows < tuning.PRIOR_FREE_ROWS:
            self.weights.observe(seconds)
        elif rows >= 2 * tuning.PRIOR_FREE_ROWS:
            hidden = min(self.weights.estimate(0.0) / seconds, 0.99)
            self.row.observe(seconds * (1.0 - hidden**4) ** 0.25, rows, decay=0.8)

    def seconds(self, rows: int) -> float:
        """Return the expected time of a pass: a smooth maximum of the two bounds."""
        row_s = self.row.estimate(self.weights.estimate(tuning.PRIOR_PASS_S) / tuning.PRIOR_FREE_ROWS)
        weights_s = self.weights.estimate(tuning.PRIOR_FREE_ROWS * row_s)
        return sqrt(hypot(weights_s**2, (rows * row_s) ** 2))
