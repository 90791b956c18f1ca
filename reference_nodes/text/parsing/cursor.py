"""A cursor for parsing text that is still streaming in.

Methods that inspect the text are generators, which yield until enough text has arrived to decide. A parser built on
them reads like one for complete text, and its result cannot depend on how the text was chunked.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from functools import cache, partial

type ParseStep[Result] = Generator[None, None, Result]
"""A parsing step: a generator that yields whenever it needs more text, and then returns its result."""
Sink = Callable[[str], object]
"""Callback that receives text as soon as the cursor has consumed it."""

SPACE = re.compile(r"\s*")
NEWLINES = re.compile(r"\n*")
TAG = re.compile(r"(<[^<>]+>|\[/?[A-Z_]+\]|to=)")
MAX_REPEATS = 4
"""Extra copies of a tag that are skipped. The bound keeps lookahead linear."""


@cache
def split_delimiter(delimiter: str) -> tuple[str, ...]:
    """Split a delimiter at the places where models may add or omit whitespace."""
    return tuple(filter(None, re.split(r"\s+|(?<=[>\]])(?=[<\[])", delimiter)))


@cache
def _any_of(words: tuple[str, ...]) -> re.Pattern[str]:
    return re.compile("|".join(map(re.escape, words)) or "(?!)")


def overlap(text: str, mark: str) -> int:
    """Return the length of the longest suffix of ``text`` that is a proper prefix of ``mark``."""
    return next((n for n in range(min(len(mark) - 1, len(text)), 0, -1) if mark.startswith(text[-n:])), 0)


class Cursor:
    """A position in a growing text. To feed it, append to :attr:`text` and resume the generator."""

    def __init__(self, text: str = "", over: bool = False, lenient: bool = False) -> None:
        self.text, self.at = text, 0
        self.over = over
        """Whether the input has ended."""
        self.hit_token_limit = False
        """Whether the input ended because of the token limit."""
        self.lenient = lenient
        """Whether to tolerate missing, repeated and truncated tags."""
        self.hit_eof = False
        """Whether a match failed because the input ended."""

    def peek(self, count: int = 1) -> ParseStep[str]:
        """Return the next ``count`` characters without consuming them; fewer at the end of the input."""
        while len(self.text) < self.at + count and not self.over:
            yield
        self.hit_eof |= self.at == len(self.text)
        return self.text[self.at : self.at + count]

    def take(self, word: str) -> ParseStep[bool]:
        """Consume ``word`` if it is next, and return whether it was."""
        while not self.text.startswith(word, self.at):
            if not word.startswith(self.text[self.at : self.at + len(word)]):
                return False
            if self.over:
                self.hit_eof = True
                return False
            yield
        self.at += len(word)
        return True

    def run(self, letters: re.Pattern[str], sink: Sink | None = None) -> ParseStep[str]:
        """Consume and return a run of characters. ``letters`` is a pattern of the form ``[...]*``."""
        begin = self.at
        while True:
            found = letters.match(self.text, self.at)
            assert found is not None
            self._pass(found.end(), sink)
            if self.at < len(self.text) or self.over:
                self.hit_eof |= self.at == len(self.text)
                return self.text[begin : self.at]
            yield

    def take_delimiter(self, *choices: str, repeats: bool = True) -> ParseStep[bool]:
        """Consume the first delimiter that is next. Trailing whitespace is consumed only if the delimiter has it."""
        begin = self.at
        for delimiter in choices:
            for word in split_delimiter(delimiter):
                yield from self.run(SPACE)
                if not (yield from self.take(word)):
                    self.at = begin
                    break
                if repeats and self.lenient and TAG.fullmatch(word):
                    yield from self.skip_repeats(word)
            else:
                yield from self.take(delimiter[len(delimiter.rstrip()) :])
                return True
        return False

    def skip_repeats(self, tag: str) -> ParseStep[None]:
        """Consume further copies of a tag that has just been consumed."""
        end, starved = self.at, self.hit_eof
        for _ in range(MAX_REPEATS):
            yield from self.run(SPACE)
            if not (yield from self.take(tag)):
                break
            end = self.at
        self.at, self.hit_eof = end, starved

    def ahead[Result](self, step: ParseStep[Result]) -> ParseStep[Result]:
        """Return the result of a step without moving."""
        start = self.at
        result = yield from step
        self.at = start
        return result

    def truncated(self, word: str, follows: Callable[[], ParseStep[bool]], minimum: int = 0) -> ParseStep[bool]:
        """Consume the longest proper prefix of a word, at least ``minimum`` long, after which ``follows`` is true."""
        start = self.at
        for letter in word[:-1]:
            if not (yield from self.take(letter)):
                break
        for end in range(self.at, start + minimum - 1, -1):
            self.at = end
            if (yield from self.ahead(follows())):
                return True
        self.at = start
        return False

    def damaged(self, delimiter: str) -> ParseStep[bool]:
        """Consume a delimiter whose tags may be missing, repeated or truncated. Its other words must all be present.

        Less than half of its last tag is not consumed, since ordinary text may begin that way.
        """
        start, words = self.at, TAG.sub(r" \1 ", delimiter).split()
        for number, word in enumerate(words, 1):
            if (yield from self.take_delimiter(word)):
                continue
            if not TAG.fullmatch(word):
                self.at = start
                return False
            minimum = len(word) // 2 if number == len(words) else 0
            at, following = self.at, "".join(words[number : number + 1])
            yield from self.run(SPACE)
            if not (yield from self.truncated(word, partial(self.take_delimiter, following), minimum)):
                self.at = at
        return self.at > start

    def skip(self, count: int, sink: Sink) -> None:
        """Consume ``count`` characters that have already arrived."""
        self._pass(self.at + count, sink)

    def until(self, words: tuple[str, ...], sink: Sink) -> ParseStep[bool]:
        """Consume everything before the first of ``words``. Return False if the input ends first."""
        while True:
            found = _any_of(words).search(self.text, self.at)
            end = len(self.text)
            if not self.over:
                end = max(self.at, end - max((overlap(self.text, word) for word in words), default=0))
            if found is not None and found.start() <= end:
                self._pass(found.start(), sink)
                return True
            self._pass(end, sink)
            if self.over:
                self.hit_eof = True
                return False
            yield

    def through(self, delimiter: str, sink: Sink, ends: Callable[[], ParseStep[bool]] | None = None) -> ParseStep[bool]:
        """Consume up to and including a delimiter. ``ends`` looks ahead to tell a real one from literal text."""
        word = split_delimiter(delimiter)[0]
        while (yield from self.until((delimiter[: delimiter.index(word)] + word, word), sink)):
            at = self.at
            if (yield from self.take_delimiter(delimiter)) and (ends is None or (yield from ends())):
                return True
            self.at = at
            self._pass(at + 1, sink)
        return False

    def _pass(self, end: int, sink: Sink | None) -> None:
        text, self.at = self.text[self.at : end], end
        if text and sink is not None:
            sink(text)
