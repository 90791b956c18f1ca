"""Track the short synthetic sessions with which leaders benchmark an idle verifier (spec/probes.md).

Only one such probe runs at a time, and its timings are shared with all leaders.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from dsdproto._durations import wire_us
from dsdproto._scheduler.verifier import probe_interval
from dsdproto.effects import Key
from dsdproto.wire.messages import Assign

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
    """(token positions, seconds) of each forward pass. The first is a warm-up"""

    def record(self, rows: int, seconds: float, now: float) -> None:
        self.passes.append((rows, seconds))
        self.active_at = now

    def timings(self, now: float) -> tuple[int, ...] | None:
        """Return cached timings for a new probe request, or None if it should be run (clause PB-2).

        The result is a flat sequence of (token positions, microseconds) pairs. It is empty while a probe is running.
        """
        timed = [(rows, seconds) for rows, seconds in self.passes[1:] if rows and seconds]
        # Timings expire after half the probe interval, so that a leader does not get its own back.
        if now >= self.active_at + probe_interval(min([seconds for _, seconds in timed], default=0.0)) / 2:
            return None
        if self.key is not None:
            return ()
        return tuple([value for rows, seconds in timed for value in (rows, wire_us(seconds))]) or None
