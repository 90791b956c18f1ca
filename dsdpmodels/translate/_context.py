"""Retokenize a session's target tokens for the draft model, incrementally.

Mapping each token alone would give sequences that the draft model never saw in training, above all in indented code.
So whole words are tokenized. Finished words never change, which keeps the draft model's KV cache valid.
"""

from __future__ import annotations

from collections.abc import Sequence

from ._markup import Markup
from ._vocabulary import Vocabulary

MAX_WORD_BYTES = 32
"""Length at which a word ends even without a space, as in Chinese."""
SINK_TOKENS = 32
"""Leading tokens that stay when the context overflows, because models use them as attention sinks."""
TREE_TOKENS = 128
"""Positions reserved for the unfinished word and the draft tree."""


class Context:
    """One session's committed text, as at most ``limit`` draft tokens."""

    def __init__(self, target: Vocabulary, draft: Vocabulary, markup: Markup, limit: int) -> None:
        self._target = target
        self._draft = draft
        self._markup = markup
        self._limit = max(limit - TREE_TOKENS, limit // 2)
        self.source: tuple[int, ...] = ()
        """the target tokens converted so far"""
        self.tokens: list[int] = []
        """draft tokens of the finished words; never empty after `follow`"""
        self._word = b""

    def follow(self, prefix: tuple[int, ...]) -> None:
        """Convert the new tokens of ``prefix``, which must start with ``source``."""
        position = len(self.source)
        while position < len(prefix):
            if rule := self._markup.match(prefix, position):
                self.tokens += self._draft.encode(self._word) + rule.replacement
                self._word = b""
                position += len(rule.pattern)
            else:
                if not position:
                    self.tokens += self._draft.text.encode("") or self._draft.encode(b"\n") or (0,)
                self._word = self._push(self.tokens, self._word, prefix[position])
                position += 1
            if len(self.tokens) > self._limit:
                # Dropping half at once makes the prefill that follows rare.
                del self.tokens[min(SINK_TOKENS, self._limit // 4) : -max(self._limit // 2, 1)]
        self.source = prefix

    def tail(self, path: Sequence[int]) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the finished words and the last word after ``tokens``, if the target tokens ``path`` follow."""
        finished: list[int] = []
        word = self._word
        for token in path:
            word = self._push(finished, word, token)
        return tuple(finished), self._draft.encode(word)

    def _push(self, finished: list[int], word: bytes, token: int) -> bytes:
        """Append a target token to ``word``, and return the last word. A word that ends moves to ``finished``."""
        spelling = self._target.spellings[token]
        if token in self._target.text.specials:
            finished += self._draft.encode(word)
            finished += self._draft.encode(spelling if spelling in self._draft.ids else b"\n")
            return b""
        starts_word = spelling.startswith(b" ") and not word[-1:].isspace()
        inside_character = b"\x80" <= spelling[:1] < b"\xc0"
        if starts_word or len(word) >= MAX_WORD_BYTES * (2 if inside_character else 1):
            finished += self._draft.encode(word)
            return spelling
        return word + spelling
