"""An n-gram index for prompt lookup: finds the tokens that previously followed a sequence's last few tokens."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dsdproto.prefix import common_prefix_length

LONGEST, SHORTEST = 4, 2  # lengths of the n-grams looked up; a single token recurs too often to mean much


class Index:
    """The tokens that followed each n-gram of one token sequence."""

    def __init__(self, longest: int = LONGEST, shortest: int = SHORTEST) -> None:
        self.sizes = range(longest, shortest - 1, -1)
        self.tokens: list[int] = []
        self._next: dict[tuple[int, ...], list[int]] = {}

    def follow(self, prefix: Sequence[int]) -> Index:
        """Index `prefix` and return self. What it shares with the previous one is not indexed again."""
        common = common_prefix_length(self.tokens, prefix)
        if 2 * common < len(self.tokens):  # Starting over is less work.
            self.tokens, self._next = [], {}
        while len(self.tokens) > common:
            self._pop()
        for token in prefix[len(self.tokens) :]:
            self._append(int(token))
        return self

    def _append(self, token: int) -> None:
        for size in self.sizes:
            if len(self.tokens) >= size:
                self._next.setdefault(tuple(self.tokens[-size:]), []).append(token)
        self.tokens.append(token)

    def _pop(self) -> None:
        self.tokens.pop()
        for size in self.sizes:
            if len(self.tokens) >= size:
                ngram = tuple(self.tokens[-size:])
                self._next[ngram].pop()
                if not self._next[ngram]:
                    del self._next[ngram]

    def lookup(self, path: Sequence[int]) -> Iterator[tuple[int, list[int]]]:
        """Yield (n, tokens), longest n-gram first: the tokens that followed the last n tokens of the sequence plus
        `path`, in order of occurrence.
        """
        tail = (*self.tokens[-self.sizes[0] :], *path)
        for size in self.sizes:
            yield size, self._next.get(tail[-size:], []) if len(tail) >= size else []

    def guesses(self, path: Sequence[int], count: int) -> list[int]:
        """Predict up to `count` tokens after `path`, each the most recent follower of the longest matching n-gram."""
        found: list[int] = []
        while len(found) < count:
            followers = next((followers for _, followers in self.lookup((*path, *found)) if followers), None)
            if followers is None:
                break
            found.append(followers[-1])
        return found
