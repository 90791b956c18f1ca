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

from collections.abc import Sequence
from dataclasses import dataclass
from math import exp
from statistics import median

from dsdproto._scheduler import tuning
from dsdproto._scheduler.forward_time import ForwardTime
from dsdproto.policy.batching import PREFILL_CHUNK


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
    """The limits of one verifier of a target, whose replicas are assumed identical, and the prefill rate of all."""

    max_rows: int = 64
    """maximum rows in a forward pass"""
    max_sessions: int = 64
    """maximum sessions per verifier"""
    full: Load | None = None
    """load of a verifier the last time that a session had to queue there"""
    _positions: float = 0.0
    """prompt positions prefilled per second, as of :attr:`_updated_at`"""
    _updated_at: float = 0.0

    def record_prefill(self, positions: int, now: float) -> None:
        """Record that ``positions`` prompt positions were prefilled."""
        self._positions, self._updated_at = self._prefill_rate(now) + positions / tuning.PREFILL_WINDOW_S, now

    def verifiers(self, load: Load, now: float, replicas: Sequence[ForwardTime]) -> float:
        """Return the verifiers needed for short enough rounds without queueing, at most one per session."""
        needed = load.sessions / self.max_sessions
        if self.full is not None:
            # It is unknown whether session slots or the KV cache ran out. The next wait corrects a low estimate.
            needed = max(needed, min(load.sessions / self.full.sessions, load.tokens / self.full.tokens))
        if replicas:
            for_speed = median([self._for_speed(load, now, each) for each in replicas])
            needed = max(needed, load.sessions * load.rows / self.max_rows, for_speed)
        return min(needed, load.sessions)

    def _prefill_rate(self, now: float) -> float:
        return self._positions * exp(min(self._updated_at - now, 0.0) / tuning.PREFILL_WINDOW_S)

    def _for_speed(self, load: Load, now: float, forward: ForwardTime) -> float:
        # The line runs from one session's rows to those of a full verifier, whatever the current batch size is.
        low = round(load.rows)
        high = low + 1
        while high < self.max_rows and forward.seconds(high) < tuning.MAX_ROUND_SLOWDOWN * forward.seconds(low):
            high += 1 + high // 8
        b = max(forward.seconds(high) - forward.seconds(low), 0.0) / (high - low)
        a = max(forward.seconds(low) - b * low, 1e-9)
        longest = tuning.MAX_ROUND_SLOWDOWN * (a + b * load.rows)
        prompts = self._prefill_rate(now) * (a / PREFILL_CHUNK + b)
        return (b * load.sessions * load.rows + longest * prompts) / (longest - a)
