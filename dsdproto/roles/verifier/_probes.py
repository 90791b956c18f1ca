"""Run one probe at a time, and share its timings with all leaders (spec/probes.md)."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from dsdproto._scheduler.verifier import probe_interval
from dsdproto.effects import Key
from dsdproto.wire.messages import U32, Assign

MAX_PROBE_TOKENS = 32


def is_probe(assign: Assign) -> bool:
    """Return whether an ASSIGN is marked as a probe, and small enough to be left out of the load (clause PB-1)."""
    small = len(assign.contract.prompt) == 1 and assign.contract.max_tokens <= MAX_PROBE_TOKENS
    return bool(assign.probe) and small and not (assign.committed or assign.follow or assign.audit)


@dataclass(slots=True)
class Probe:
    """A verifier's running or latest probe."""

    key: Key | None = None
    """its channel, while it runs"""
    active_at: float = -inf
    """time of its start, or of its latest pass"""
    passes: list[tuple[int, float]] = field(default_factory=list)
    """rows and seconds. The first pass is a warm-up"""

    def record(self, rows: int, seconds: float, now: float) -> None:
        self.passes.append((rows, seconds))
        self.active_at = now

    def timings(self, now: float) -> tuple[int, ...] | None:
        """Return ``timings`` for the response to a new probe, or None if that one should run (clause PB-2)."""
        timed = [(rows, seconds) for rows, seconds in self.passes[1:] if rows and seconds]
        # After half of its interval, so that a leader does not get its own timings back.
        if now >= self.active_at + probe_interval(min([seconds for _, seconds in timed], default=0.0)) / 2:
            return None
        if self.key is not None:
            return ()
        return tuple([value for rows, seconds in timed for value in (rows, min(round(1e6 * seconds), U32))]) or None
