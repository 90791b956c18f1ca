"""Limit the length of numbers in JSON output.

A schema allows any number of digits, and small models write 1.1111... until the response is cut off. The limit is
higher than any number that programs read in practice needs.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

MAX_DIGITS = 40
"""Maximum consecutive digits. A 128-bit integer has 39."""
BEHIND = b".eE,]} \t\r\n"
"""The bytes that may follow a digit in JSON, outside of strings."""


class Digits:
    """The digit limit for one vocabulary. ``tokens`` holds the bytes of each token."""

    def __init__(self, tokens: Sequence[bytes]) -> None:
        self._counts = [len(data) if data.isdigit() else 0 for data in tokens]
        first = [data[:1] for data in tokens]
        self._more = np.array([data.isdigit() for data in first])
        self._strange = np.array([not data.isdigit() and data not in BEHIND for data in first])

    def bound(self, allowed: np.ndarray, stream: Sequence[int], stops: Sequence[int]) -> None:
        """Remove digit tokens from ``allowed`` if ``stream`` ends in a number that is at the limit and may end here."""
        count = 0
        for token in reversed(stream):
            if not self._counts[token]:
                return
            count += self._counts[token]
            if count >= MAX_DIGITS:
                break
        else:
            return
        # `_more` marks tokens that start with a digit, and `_strange` those that cannot follow a number. If one of the
        # latter is allowed, the digits are inside a string, where no limit applies.
        others = allowed & ~self._more
        ends = others.any()
        others[list(stops)] = False
        if ends and not (others & self._strange).any():
            allowed &= ~self._more
