"""Logging for events that peers can repeat, or vary, at will."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable

MAX_MESSAGES = 256
"""Maximum messages per log level that are remembered, and that are logged within :data:`WINDOW_S`."""
WINDOW_S = 600.0


class LogOnce:
    """Log each message once, at a bounded rate. The next line that is logged counts the suppressed ones."""

    def __init__(self, log: logging.Logger, clock: Callable[[], float] = time.monotonic) -> None:
        self._log, self._clock = log, clock
        self._logged: dict[int, dict[tuple[str, str], float]] = {}
        """by level: when each message was logged, the oldest first"""
        self._suppressed: Counter[int] = Counter()

    def __call__(self, level: int, text: str, subject: str = "") -> None:
        """Log ``text``, unless that was done for the same ``subject``."""
        logged, now = self._logged.setdefault(level, {}), self._clock()
        if (subject, text) in logged:
            return
        if len(logged) >= MAX_MESSAGES:
            oldest = next(iter(logged))
            if now < logged[oldest] + WINDOW_S:
                self._suppressed[level] += 1
                return
            del logged[oldest]
        logged[subject, text] = now
        count = self._suppressed.pop(level, 0)
        self._log.log(level, "%s%s", text, f" ({count} earlier messages were suppressed)" if count else "")
