"""Decide whether a machine is fast enough to be a useful replica, by the router's latency estimate in seconds."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from dsdproto._scheduler.completion import Response, Route, choose_route
from dsdproto._scheduler.planner import DraftPlanner

PEAK_SESSIONS = 4
PROMPT_TOKENS = 2000
RESPONSE_TOKENS = 128
"""The load that placement prepares for: several users who each ask about a document."""
MIN_FORWARD_S = 0.001
"""Shorter passes consist mostly of overhead, and count as equal."""
MIN_REPORTED_CHANGE = 1.15
"""Ratio by which a forward pass time must change to be sent to all peers again."""


@lru_cache(maxsize=1024)
def would_get_sessions(forward_s: float, holder_forward_s: float, sessions: int = PEAK_SESSIONS) -> bool:
    """Return whether a leader would route the last of ``sessions`` concurrent requests to a new, idle replica.

    ``forward_s`` is its forward pass time, and ``holder_forward_s`` that of the existing replica, which serves the
    other requests. Network latency is ignored, since it differs for each leader.
    """
    others = sessions - 1
    existing = Route(_planner(holder_forward_s), PROMPT_TOKENS, others, others * PROMPT_TOKENS)
    candidate = Route(_planner(forward_s), PROMPT_TOKENS)
    response = Response(PROMPT_TOKENS, RESPONSE_TOKENS, existing.planner.forward)
    return choose_route([existing, candidate], response) == 1


def _planner(forward_s: float) -> DraftPlanner:
    planner = DraftPlanner()
    planner.forward.observe(1, max(forward_s, MIN_FORWARD_S))
    planner.measured_at = 0.0
    return planner


@dataclass(slots=True)
class Speed:
    """The forward pass time that this machine reports: its leader's measurement, or a forecast until there is one."""

    seconds: float | None = None
    _slowdown: float | None = None

    def measured(self, seconds: float) -> None:
        """Record a measurement or a forecast."""
        seconds = max(seconds, MIN_FORWARD_S)
        if self.seconds is None or max(seconds / self.seconds, self.seconds / seconds) > MIN_REPORTED_CHANGE:
            self.seconds = seconds

    def compare(self, holder_forward_s: float) -> None:
        """Track the slowdown relative to an existing replica, to estimate a new model's time without a benchmark."""
        if self.seconds is not None:
            self._slowdown = self.seconds / holder_forward_s
        elif self._slowdown is not None:
            self.measured(self._slowdown * holder_forward_s)
