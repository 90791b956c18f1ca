"""Limit the length of numbers in JSON output.

A schema allows any number of digits, and small models write 1.1111... until the response is cut off. The limit is
higher than any number that programs read in practice needs.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

MAX_DIGITS = 40
"""Maximum consecutive digits. A 128-bit integer has 39."""
AFTER_DIGIT = b".eE,]} \t\r\n"
"""The bytes that may follow a digit in JSON, outside of strings."""


class Digits:
    """The digit limit for one vocabulary. ``tokens`` holds the bytes of each token."""

    def __init__(self, tokens: Sequence[bytes]) -> None:
        self._counts = [len(data) if data.isdigit() else 0 for data in tokens]
        first = [data[:1] for data in tokens]
        self._starts_with_digit = np.array([data.isdigit() for data in first])
        self._invalid_after_number = np.array([not data.isdigit() and data not in AFTER_DIGIT for data in first])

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
        # If a token that cannot follow a number is allowed, the digits are inside a string, where no limit applies.
        others = allowed & ~self._starts_with_digit
        can_end = others.any()
        others[list(stops)] = False
        if can_end and not (others & self._invalid_after_number).any():
            allowed &= ~self._starts_with_digit
