"""Durations: the one backoff, and the wire's 32-bit fields, which saturate since a prefill can outlast 2^32 µs."""

from __future__ import annotations

MAX_DURATION = (1 << 32) - 1


def wire_us(seconds: float) -> int:
    """Return a duration in microseconds, from 0 to ``MAX_DURATION``."""
    return round(max(0.0, min(1e6 * seconds, MAX_DURATION)))


def wire_ms(seconds: float) -> int:
    """Return a duration in milliseconds, from 0 to ``MAX_DURATION``."""
    return round(max(0.0, min(1e3 * seconds, MAX_DURATION)))


def backoff(failures: int, first_s: float = 1.0, max_s: float = 30.0) -> float:
    """Return the seconds to wait after ``failures`` consecutive failures, at least one."""
    return min(first_s * 2.0 ** min(failures - 1, 32), max_s)
