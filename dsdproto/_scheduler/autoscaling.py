"""Estimate how many verifiers and drafters the current load needs. An autoscaler rounds the result up.

Utilization is no guide, because a batching verifier is as busy with one session as with twenty. Instead, a verifier
counts as full when a round takes :data:`tuning.MAX_ROUND_SLOWDOWN` times as long as for a single session.

Suppose a forward pass takes a + b * rows seconds, N verifiers share sessions with R rows in total, and prefill takes U
seconds per second. A round then takes (a + b R / N) / (1 - U / N), which is at most L seconds for
N = (b R + L U) / (L - a).

The estimate is proportional to the load and independent of the current number of verifiers. Scaling therefore causes
no feedback loop, and the estimates of several leaders can be added.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import combinations
from math import exp
from statistics import median

from dsdproto._scheduler import tuning
from dsdproto.policy.batching import PREFILL_CHUNK

SAMPLES_PER_BUCKET = 15
"""Forward pass timings stored for each batch size bucket."""
MIN_SIZE_RATIO = 1.5
"""Minimum ratio of two batch sizes for their timings to be used in estimating the cost per row."""
DEFAULT_ROW_COST = 1 / 16
"""Assumed cost of one row, as a fraction of a forward pass, until two such batch sizes have been observed."""


@dataclass(frozen=True, slots=True)
class Load:
    """A leader's sessions for one target model, including queued ones."""

    sessions: int
    tokens: int
    """total length of their token sequences"""
    rows: float = 1.0
    """average rows per session in a forward pass"""


@dataclass(slots=True)
class CapacityModel:
    """Capacity model of one verifier of a target. It is learned from all replicas, which are assumed identical."""

    forwards: dict[int, deque[tuple[int, float]]] = field(default_factory=dict)
    """recent (rows, seconds) samples, bucketed by log2 of rows. Unlike a ``CostModel``, this retains batch sizes that
    no longer occur: under a steady load all passes have the same size, and the slope would be lost."""
    widest: int = 64
    """maximum rows in a forward pass"""
    places: int = 64
    """maximum sessions per verifier"""
    full: Load | None = None
    """load of a verifier the last time that a session had to queue there"""
    _positions: float = 0.0
    """prompt positions prefilled per second, as of :attr:`_at`"""
    _at: float = 0.0

    def forward(self, rows: int, seconds: float) -> None:
        """Record a forward pass that a verdict reported."""
        seen = self.forwards.setdefault(rows.bit_length(), deque(maxlen=SAMPLES_PER_BUCKET))
        if not seen or seen[-1] != (rows, seconds):  # Every session in a batch reports the same pass.
            seen.append((rows, seconds))

    def read(self, positions: int, now: float) -> None:
        """Record that ``positions`` prompt positions were prefilled."""
        self._positions, self._at = self._reading(now) + positions / tuning.PREFILL_WINDOW_S, now

    def verifiers(self, load: Load, now: float) -> float:
        """Return the verifiers needed for short enough rounds without queueing, at most one per session."""
        needed = load.sessions / self.places
        if self.full is not None:
            # It is unknown whether session slots or the KV cache ran out. The next wait corrects a low estimate.
            needed = max(needed, min(load.sessions / self.full.sessions, load.tokens / self.full.tokens))
        if self.forwards:
            a, b = self._line()
            longest, rows = tuning.MAX_ROUND_SLOWDOWN * (a + b * load.rows), load.sessions * load.rows
            prompts = self._reading(now) * (a / PREFILL_CHUNK + b)
            needed = max(needed, rows / self.widest, (b * rows + longest * prompts) / (longest - a))
        return min(needed, load.sessions)

    def _reading(self, now: float) -> float:
        return self._positions * exp(min(self._at - now, 0.0) / tuning.PREFILL_WINDOW_S)

    def _line(self) -> tuple[float, float]:
        """Return the fixed and per-row seconds of a forward pass. The fit uses medians (Theil-Sen), so that a warm-up
        pass that compiles kernels, or a burst of unrelated load, does not skew it.
        """
        points = sorted(
            (median([rows for rows, _ in seen]), median([seconds for _, seconds in seen]))
            for seen in self.forwards.values()
        )
        slopes = [(y1 - y0) / (x1 - x0) for (x0, y0), (x1, y1) in combinations(points, 2) if x1 >= MIN_SIZE_RATIO * x0]
        b = max(median(slopes), 0.0) if slopes else points[0][1] / (points[0][0] - 1 + 1 / DEFAULT_ROW_COST)
        return max(median([y - b * x for x, y in points]), 1e-9), b
