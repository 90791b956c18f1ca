"""How many verifiers and drafters a load would need: the figure that an autoscaler rounds up.

A verifier that batches is busy with one session as with twenty, so its busy share says nothing. It is full when a round
takes :data:`SLACK` times what it takes for a session alone. With forwards of a + b * rows seconds, N verifiers that
share sessions of R rows together, and prompts that take U seconds a second, a round takes (a + b R / N) / (1 - U / N).
That is at most L seconds for N = (b R + L U) / (L - a).

The number of verifiers that there are is no part of this, and the figure grows in proportion to the load: so it does
not chase its own effect, and those of several leaders add up.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import combinations
from math import exp
from statistics import median

from dsdproto.policy.batching import PREFILL_CHUNK

SLACK = 1.25
"""Times its quiet length that a round may take."""
LEAST = 0.01
"""Verifiers of a leader without sessions: without one it refuses them, and would never see a load."""
DRAFTED = 8
"""Sessions that share a forward of a drafter; further ones take turns."""
SPAN = 30.0
"""Seconds over which prompts are averaged."""
KEPT = 15
"""Forwards of each size that are remembered."""
APART = 1.5
"""Ratio of two sizes from which on their times tell what a row costs."""
GUESS = 1 / 16
"""Share of a forward that a row is taken to cost until two such sizes were seen."""


@dataclass(frozen=True, slots=True)
class Load:
    """A leader's sessions of one target, the waiting ones included."""

    sessions: int
    tokens: int
    """of all their texts"""
    rows: float = 1.0
    """that a session has in a forward, on average"""


@dataclass(slots=True)
class Need:
    """What one verifier of a target can do, as learned from all of them: replicas are taken to be alike."""

    forwards: dict[int, deque[tuple[int, float]]] = field(default_factory=dict)
    """rows and seconds of the last ones, by the binary logarithm of their rows. Unlike a ``CostModel`` it keeps sizes
    that occur no more: under a steady load all forwards are alike, and the slope would be lost."""
    widest: int = 64
    """rows that fit into a forward"""
    places: int = 64
    """sessions that a verifier takes"""
    full: Load | None = None
    """what a verifier held when a session last had to wait there"""
    _positions: float = 0.0
    """of prompts, a second, as of :attr:`_at`"""
    _at: float = 0.0

    def forward(self, rows: int, seconds: float) -> None:
        """A verdict told of a forward."""
        seen = self.forwards.setdefault(rows.bit_length(), deque(maxlen=KEPT))
        if not seen or seen[-1] != (rows, seconds):  # Each session of a forward tells of it.
            seen.append((rows, seconds))

    def read(self, positions: int, now: float) -> None:
        """So many positions of a prompt were computed."""
        self._positions, self._at = self._reading(now) + positions / SPAN, now

    def verifiers(self, load: Load, now: float) -> float:
        """How many keep rounds within :data:`SLACK` and let nobody wait for room; at most one for each session."""
        needed = load.sessions / self.places
        if self.full is not None:
            # Nobody says whether places or the cache ran out. Too low a figure is mended by the next who waits.
            needed = max(needed, min(load.sessions / self.full.sessions, load.tokens / self.full.tokens))
        if self.forwards:
            a, b = self._line()
            longest, rows = SLACK * (a + b * load.rows), load.sessions * load.rows
            prompts = self._reading(now) * (a / PREFILL_CHUNK + b)
            needed = max(needed, rows / self.widest, (b * rows + longest * prompts) / (longest - a))
        return min(needed, load.sessions)

    def _reading(self, now: float) -> float:
        return self._positions * exp(min(self._at - now, 0.0) / SPAN)

    def _line(self) -> tuple[float, float]:
        """Seconds of a forward without rows, and of each row. Medians, as of Theil and Sen: a first forward that
        compiles, or a spell in which the machine has other work, does not tilt the line.
        """
        points = sorted(
            (median([rows for rows, _ in seen]), median([seconds for _, seconds in seen]))
            for seen in self.forwards.values()
        )
        slopes = [(y1 - y0) / (x1 - x0) for (x0, y0), (x1, y1) in combinations(points, 2) if x1 >= APART * x0]
        b = max(median(slopes), 0.0) if slopes else points[0][1] / (points[0][0] - 1 + 1 / GUESS)
        return max(median([y - b * x for x, y in points]), 1e-9), b
