"""Convert seconds to the wire's 32-bit durations. They saturate, because a prefill can outlast 2^32 µs (72 minutes)."""

from __future__ import annotations

MAX_DURATION = (1 << 32) - 1


def wire_us(seconds: float) -> int:
    """Return a duration in microseconds, from 0 to ``MAX_DURATION``."""
    return round(max(0.0, min(1e6 * seconds, MAX_DURATION)))


def wire_ms(seconds: float) -> int:
    """Return a duration in milliseconds, from 0 to ``MAX_DURATION``."""
    return round(max(0.0, min(1e3 * seconds, MAX_DURATION)))
