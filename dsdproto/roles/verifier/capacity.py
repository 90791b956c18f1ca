"""Report a verifier's load, free capacity and drain deadline to leaders in CAPACITY messages (clause C-15)."""

from __future__ import annotations

from dataclasses import dataclass, field

from dsdproto._durations import wire_ms
from dsdproto.effects import LOCAL_NEAR, Effect, LinkUp, Send, SetTimer
from dsdproto.registry import Role
from dsdproto.wire.messages import Capacity

CAPACITY = "capacity"
"""Timer: check whether the load has changed enough to report."""
REPORT_INTERVAL_S = 1.0
"""Minimum seconds between two CAPACITY messages."""
UTILIZATION_WINDOW_S = 4.0
"""Approximate window, in seconds, over which ``busy`` is averaged."""
MIN_UTILIZATION_CHANGE = 1 / 8
"""Minimum change in utilization that is reported."""
FULL_UTILIZATION = 1 << 16
"""Fixed-point value of ``busy`` in CAPACITY for a fully utilized verifier."""


@dataclass(slots=True)
class CapacityAnnouncer:
    """Sends CAPACITY to all leaders when the load changes, at most once a second."""

    leaders: set[int] = field(default_factory=set)
    """links to leaders"""
    leaves: float | None = None
    """deadline by which this node will have shut down; None if it is not draining"""
    looks: float = float("-inf")
    """earliest time of the next report"""
    busy: float = 0.0
    """moving average of the utilization, 0 to 1"""
    _compute_s: float = 0.0
    """seconds of computing since :attr:`_since`"""
    _since: float | None = None
    _last_report: Capacity | None = None
    """the last report that was sent"""

    def worked(self, seconds: float) -> None:
        """Record compute time spent serving sessions. Work as a standby for other verifiers does not count."""
        self._compute_s += seconds

    def meet(self, event: LinkUp, load: tuple[int, int], now: float, effects: list[Effect]) -> None:
        """Subscribe a newly connected leader, and send it the current ``load``: (sessions, free session slots)."""
        # A node sees both ends of its in-process link to itself. Skip the end that its own leader uses.
        if Role.LEADER in event.peer.roles and event.link != LOCAL_NEAR:
            self.leaders.add(event.link)
            report = self._capacity(load, now)
            self._last_report = self._last_report or report
            effects.append(Send(event.link, 0, report))
        else:
            self.leaders.discard(event.link)

    def tell(self, load: tuple[int, int], now: float, effects: list[Effect], at_once: bool = False) -> None:
        """Send CAPACITY to every leader if the load has changed since the last report, or if ``at_once``."""
        if not self.leaders:
            return
        self._update_busy(now)
        report = self._capacity(load, now)
        self.looks = now + REPORT_INTERVAL_S  # Rate-limit the next report.
        if at_once or self._last_report is None or _differ(report, self._last_report):
            self._last_report = report
            effects += [Send(link, 0, report) for link in sorted(self.leaders)]
        if load[0] or self.busy >= MIN_UTILIZATION_CHANGE:  # The load may drop without any further event, so poll.
            effects.append(SetTimer(CAPACITY, self.looks))

    def _update_busy(self, now: float) -> None:
        """Fold the compute time since the last call into :attr:`busy`."""
        elapsed = now - (now - REPORT_INTERVAL_S if self._since is None else self._since)
        if elapsed > 0:
            utilization = min(1.0, self._compute_s / elapsed)
            self.busy += min(1.0, elapsed / UTILIZATION_WINDOW_S) * (utilization - self.busy)
            self._since, self._compute_s = now, 0.0

    def _capacity(self, load: tuple[int, int], now: float) -> Capacity:
        """Build a report. A draining node advertises no free slots, and the time until it shuts down."""
        sessions, free_slots = load
        leaving_ms = None if self.leaves is None else wire_ms(self.leaves - now)
        return Capacity(
            role=int(Role.VERIFIER),
            sessions=sessions,
            room=free_slots if leaving_ms is None else 0,
            busy=round(FULL_UTILIZATION * self.busy),
            leaving_ms=leaving_ms,
        )


def _differ(one: Capacity, other: Capacity) -> bool:
    """Return whether the difference between two reports is worth sending."""
    utilization_changed = abs((one.busy or 0) - (other.busy or 0)) >= MIN_UTILIZATION_CHANGE * FULL_UTILIZATION
    return utilization_changed or (one.sessions, one.room) != (other.sessions, other.room)
