"""Recognize a session that continues a response, so that a draining node still accepts it.

A client enforces a reasoning budget by closing its session and opening another one. That has the same sampling
parameters, a longer prompt and the same last position, so continuations cannot prolong a drain beyond the response.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from dsdproto.wire.messages import Contract, Sampling

CONTINUATION_TIMEOUT_S = 3.0


@dataclass(slots=True)
class Continuations:
    """The sessions that peers have recently closed before their end."""

    until: float = -inf
    """the time after which none of them can be continued"""
    _closed: dict[tuple[int, Sampling, int], tuple[int, float]] = field(default_factory=dict)
    """(prompt length, expiry) by response, oldest first"""

    def closed(self, link: int, contract: Contract, now: float) -> None:
        """Record that the peer on ``link`` has closed a session early."""
        self.until = now + CONTINUATION_TIMEOUT_S
        key = _response(link, contract)
        length, expiry = self._closed.pop(key, (0, now))
        # Identical requests may run side by side, and be at different steps.
        shortest = min(length, len(contract.prompt)) if now < expiry else len(contract.prompt)
        self._closed[key] = (shortest, self.until)
        while self._closed[oldest := next(iter(self._closed))][1] <= now:
            del self._closed[oldest]

    def includes(self, link: int, contract: Contract, now: float) -> bool:
        """Return whether a new session continues one of them."""
        length, expiry = self._closed.get(_response(link, contract), (0, now))
        return now < expiry and len(contract.prompt) > length


def _response(link: int, contract: Contract) -> tuple[int, Sampling, int]:
    return link, contract.sampling, len(contract.prompt) + contract.max_tokens
