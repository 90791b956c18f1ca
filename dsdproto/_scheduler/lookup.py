"""N-gram lookup inside the leader: drafts that cost no model and no message, for text that repeats itself."""

from __future__ import annotations

from collections.abc import Sequence

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import HitRate


class Lookup:
    """N-gram drafter for one session. It stores the tokens and tracks the hit rate for each match length."""

    def __init__(self) -> None:
        self.tokens: list[int] = []
        self._text = ""  # One character per token, so that `str.rfind` does the search.
        self._rates = {length: HitRate() for length in tuning.PRIOR_LOOKUP}
        self._pending: list[tuple[int, int]] = []

    def extend(self, tokens: Sequence[int]) -> None:
        """Append verified tokens, and score the last proposal against them."""
        for (draft, length), token in zip(self._pending, tokens):
            self._rates[length].observe(draft == token, decay=0.95)
            if draft != token:
                break
        self._pending = []
        self.tokens += tokens
        self._text += "".join([chr(token % 0x110000) for token in tokens])

    def propose(self) -> list[tuple[int, float]]:
        """Return a chain of drafts, each with its probability given that the earlier ones are accepted."""
        matched, start = 0, len(self.tokens)
        for length in reversed(tuning.PRIOR_LOOKUP):
            if (found := self._text.rfind(self._text[-length:], 0, -1)) < 0:
                break
            matched, start = length, found + length
        drafts, reach, self._pending = [], 1.0, []
        for depth, token in enumerate(self.tokens[start : start + tuning.MAX_LOOKUP_DRAFTS]):
            length = next(each for each in tuning.PRIOR_LOOKUP if each <= matched + depth)
            probability = self._rates[length].estimate(tuning.PRIOR_LOOKUP[length])
            self._pending.append((token, length))
            reach *= probability
            if reach < tuning.MIN_LOOKUP_REACH:
                break
            drafts.append((token, probability))
        return drafts
