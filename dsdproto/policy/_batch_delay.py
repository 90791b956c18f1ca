"""Batching delay: how long a verifier waits for the sessions it just responded to, so that they share the next pass.

A large batch takes little longer than a small one. But with a remote leader, a session's next request arrives shortly
after its verdict. A verifier that starts without waiting ends up alternating between two half-full batches.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field

NO_SESSIONS: Mapping[Hashable, float] = {}
LATE_FACTOR = 1.5
"""Multiple of its usual turnaround time after which a session counts as late."""


@dataclass(slots=True)
class BatchDelay:
    """State of the batching delay: whether the next forward pass is held back, and for which sessions."""

    open: bool = False
    """whether the batch is still waiting for sessions"""
    _expected: set[Hashable] = field(default_factory=set)

    def begin(self, returns: Mapping[Hashable, float] = NO_SESSIONS, present: int = 0, forward: float = 0.0) -> float:
        """Hold back the next forward pass, and return the seconds until :meth:`end` is due.

        0 means to batch only what has already arrived. See :func:`plan_wait`; here ``returns`` is keyed by session.
        """
        quickest = sorted(returns, key=lambda session: returns[session])
        wait, count = plan_wait([returns[session] for session in quickest], present, forward)
        self.open, self._expected = True, set(quickest[:count])
        return wait

    def came(self, session: Hashable) -> None:
        """Record that a session sent its request or ended. The delay ends with the last expected session."""
        if session in self._expected:
            self._expected.remove(session)
            self.open = self.open and bool(self._expected)

    def end(self) -> None:
        """End the delay without the sessions that are still missing."""
        self.open = False
        self._expected.clear()


def plan_wait(returns: Sequence[float], present: int, forward: float) -> tuple[float, int]:
    """Return the seconds to wait, and how many of the fastest sessions to wait for.

    A session is waited for if that costs the others less time than it would lose by missing the batch.

    :param returns: each session's usual seconds from a verdict to its next request, in ascending order.
    :param present: number of sessions whose request has already arrived.
    :param forward: seconds per forward pass.
    """
    wait, expected = 0.0, 0
    for each in returns:
        if (each - wait) * (present + expected) > forward - each:
            break
        wait, expected = each, expected + 1
    return LATE_FACTOR * wait, expected
