"""N-gram lookup inside the leader: drafts that cost no model and no message, for text that repeats itself."""

from __future__ import annotations

from collections.abc import Sequence

from dsdproto.policy._estimates import HitRate

PRIORS = {12: 0.85, 6: 0.7, 4: 0.55, 3: 0.45, 2: 0.3}
"""Prior probability that a match continues as it did before, by n-gram length, longest first."""
MAX_DRAFTS = 12
MIN_REACH = 0.1
"""A chain ends before the probability that all of its drafts are accepted falls below this."""


class Lookup:
    """N-gram drafter for one session. It stores the tokens and tracks the hit rate for each match length."""

    def __init__(self) -> None:
        self.tokens: list[int] = []
        self._text = ""  # One character per token, so that `str.rfind` does the search.
        self._rates = {length: HitRate() for length in PRIORS}
        self._pending: list[tuple[int, int]] = []

    def extend(self, tokens: Sequence[int]) -> None:
        """Append verified tokens, and score the last proposal against them."""
        for (guess, length), token in zip(self._pending, tokens):
            self._rates[length].observe(guess == token, decay=0.95)
            if guess != token:
                break
        self._pending = []
        self.tokens += tokens
        self._text += "".join([chr(token % 0x110000) for token in tokens])

    def propose(self) -> list[tuple[int, float]]:
        """Return a chain of drafts, each with its probability given that the earlier ones are accepted."""
        matched, start = 0, len(self.tokens)
        for length in reversed(PRIORS):
            if (found := self._text.rfind(self._text[-length:], 0, -1)) < 0:
                break
            matched, start = length, found + length
        drafts, reach, self._pending = [], 1.0, []
        for depth, token in enumerate(self.tokens[start : start + MAX_DRAFTS]):
            length = next(each for each in PRIORS if each <= matched + depth)
            probability = self._rates[length].estimate(PRIORS[length])
            self._pending.append((token, length))
            reach *= probability
            if reach < MIN_REACH:
                break
            drafts.append((token, probability))
        return drafts
