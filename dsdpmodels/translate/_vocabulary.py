"""A vocabulary as byte strings, which is what two tokenizers have in common."""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache

from dsdpmodels.files.tokens import Text

MAX_CACHED_WORDS = 1 << 14
RANK_OFFSET = 1000
"""Tokenizers number their tokens roughly by frequency, so a token's is taken to be 1 / (id + RANK_OFFSET)."""


class Vocabulary:
    """The first ``size`` tokens of a tokenizer."""

    def __init__(self, text: Text, size: int) -> None:
        self.text = text
        self.spellings = [text.bytes_of(token) for token in range(size)]
        # Among duplicates the later token wins, because SentencePiece lists its fallback bytes first.
        self.ids = {spelling: token for token, spelling in enumerate(self.spellings) if spelling}
        self.encode = lru_cache(MAX_CACHED_WORDS)(self._encode)

    def first_token(self, data: bytes) -> bytes:
        """Return the bytes of the token that ``data`` most likely starts with, or nothing if no token fits."""
        start = self._longest_prefix(data)
        if len(start) > 1 and start.isspace():
            # Tokenizers differ in how they split whitespace. Most leave the last space to the next word.
            return self.spellings[self.encode(data[: len(start) + 1])[0]]
        return start

    def extension_rates(self, other: Vocabulary) -> dict[bytes, float]:
        """Return the byte strings after which a token of ``other`` may end in the middle of one of this vocabulary.

        Each has the estimated probability that the token continues there.
        """
        longer: defaultdict[bytes, float] = defaultdict(float)
        for spelling, token in self.ids.items():
            if token not in self.text.specials:
                for end in range(len(other.first_token(spelling)), len(spelling)):
                    longer[spelling[:end]] += 1 / (token + RANK_OFFSET)
        rates = {}
        for start, frequency in longer.items():
            exact = 1 / (self.ids[start] + RANK_OFFSET) if start in self.ids else 0.0
            rates[start] = frequency / (frequency + exact)
        return rates

    def _longest_prefix(self, data: bytes) -> bytes:
        while data and data not in self.ids:
            data = data[:-1]
        return data

    def _encode(self, data: bytes) -> tuple[int, ...]:
        """Tokenize ``data`` from the middle of a text. It may begin or end inside a UTF-8 character."""
        text = data.decode(errors="ignore")
        # Many tokenizers split a run of newlines differently when a word follows, as one usually does.
        after = "a" if text.endswith("\n") else ""
        # SentencePiece adds a space to the start of a text. A newline in front absorbs it.
        for before in ("", "\n"):
            tokens = self.text.encode(before + text + after, begin=False)
            tokens = tokens[: len(tokens) - len(after)]
            spelled = b""
            start = len(tokens)
            while start and len(spelled) < len(data) and tokens[start - 1] < len(self.spellings):
                start -= 1
                spelled = self.spellings[tokens[start]] + spelled
            if spelled == data:
                return tuple(tokens[start:])
        return self._encode_greedily(data)

    def _encode_greedily(self, data: bytes) -> tuple[int, ...]:
        """Tokenize by longest match, and skip bytes that no token covers."""
        tokens = []
        while data:
            if start := self._longest_prefix(data):
                tokens.append(self.ids[start])
            data = data[len(start) or 1 :]
        return tuple(tokens)
