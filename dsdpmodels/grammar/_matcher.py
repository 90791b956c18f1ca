"""llguidance itself: a compiled grammar, and a session's place in it. Nothing here has a cap, so it runs in workers."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from dsdproto.registry import MAX_FORCED, MAX_GRAMMAR, GrammarKind
from dsdproto.sampling.grammar import GrammarError, GrammarStuck

from .digits import Digits

if TYPE_CHECKING:
    from llguidance import LLMatcher, LLTokenizer

LIMITS: dict[str, Any] = {
    "max_grammar_size": 50_000, "initial_lexer_fuel": 1_000_000, "step_lexer_fuel": 200_000, "max_lexer_states": 20_000,
    "step_max_items": 1_000_000,
}  # fmt: skip
"""Counts of steps, not of seconds: they bind alike on every machine."""
STACK_BYTES = 64 << 20
"""The library compiles by recursion, and 128 KiB of text may have thousands of levels. Only what is used is taken."""
LONGEST = 600
"""Characters of a message."""
NOTHING = "NoExtensionBias"
"""What the library says where no token may follow."""


def build(tokens: LLTokenizer, kind: int, grammar: bytes) -> LLMatcher:
    """A matcher before the first token, in a thread with `STACK_BYTES`.

    Raises GrammarError in the library's words, which name the keyword.
    """
    from llguidance import LLMatcher, LLParserLimits

    limits = LLParserLimits(**LIMITS, verbose_errors=False)
    matcher = LLMatcher(tokens, _source(kind, text_of(grammar)), log_level=0, limits=limits)
    if matcher.is_error():
        raise GrammarError(fault_of(matcher))
    return matcher


def fault_of(matcher: LLMatcher) -> str:
    """What the library says went wrong, in one line."""
    lines = [line.strip() for line in matcher.get_error().splitlines()]
    return " ".join(line for line in lines if line and line != "<non-verbose/>")[:LONGEST]


def _source(kind: int, text: str) -> str:
    """The grammar in the library's own form."""
    from llguidance import LLMatcher

    makers: dict[int, Callable[[str], str]] = {
        GrammarKind.JSON_SCHEMA: LLMatcher.grammar_from_json_schema,
        GrammarKind.REGEX: LLMatcher.grammar_from_regex,
        GrammarKind.LARK: LLMatcher.grammar_from_lark,
    }
    if kind not in makers:
        known = ", ".join(str(int(kind)) for kind in makers)
        raise GrammarError(f"grammars of kind {kind:d} are not known here; known are {known}")
    if kind == GrammarKind.JSON_SCHEMA:
        try:
            json.loads(text)
        except (ValueError, RecursionError) as error:
            raise GrammarError(f"the schema is no JSON: {error}") from error
    return makers[kind](text)


def text_of(grammar: bytes) -> str:
    """Raises GrammarError for one that is too long, or no text."""
    if len(grammar) > MAX_GRAMMAR:
        raise GrammarError(f"the grammar has {len(grammar)} bytes; at most {MAX_GRAMMAR} are taken")
    try:
        return grammar.decode()
    except UnicodeDecodeError as error:
        raise GrammarError(f"the grammar is not UTF-8: {error.reason} at byte {error.start}") from error


class LibraryMatcher:
    """See `dsdproto.sampling.grammar.GrammarMatcher`."""

    def __init__(self, grammar: LLMatcher, size: int, stop_tokens: Sequence[int], digits: Digits | None = None) -> None:
        """`grammar`: at its beginning, and left there. `digits`: bounds its numbers."""
        self._grammar, self._size, self._stops, self._digits = grammar, size, list(stop_tokens), digits
        self._known: tuple[int, list[int]] = 0, []
        """a stream to its next choice, and from which length on all of it was forced"""
        self._begin()

    def _begin(self) -> None:
        self._matcher = self._grammar.deep_copy()
        self._stream: list[int] = []
        self._mask: np.ndarray | None = None
        """what may follow `_stream`, once somebody asked"""

    def _go(self, stream: Sequence[int]) -> None:
        common = min(len(self._stream), len(stream))
        if self._stream[:common] != list(stream[:common]):
            common = next(at for at in range(common) if self._stream[at] != stream[at])
        back = len(self._stream) - common
        if back and not self._matcher.rollback(back):
            self._begin()  # some grammars cannot go back
            common = 0
        del self._stream[common:]
        more = list(stream[common:])
        if back or more:
            self._mask = None
        taken = self._matcher.try_consume_tokens(more) if more else 0
        self._stream += more[:taken]
        if taken < len(more):
            place = f"token {more[taken]} at {len(self._stream)} of the stream"
            if not self._matcher.is_error():
                raise GrammarError(f"{place}: the grammar excludes it")
            why = fault_of(self._matcher)
            self._begin()
            raise GrammarStuck(f"{place}: {why}")

    def allowed(self, stream: Sequence[int]) -> np.ndarray:
        self._go(stream)
        if self._mask is None:
            bits = np.frombuffer(self._matcher.compute_bitmask(), np.uint8)
            why = fault_of(self._matcher)
            mask = np.unpackbits(bits, count=self._size, bitorder="little").view(bool)
            mask[self._stops] = not why and self._matcher.is_accepting()
            if why or not mask.any():
                self._begin()
                why = "the grammar leaves no text" if why in ("", NOTHING) else why
                raise GrammarStuck(f"after {len(stream)} tokens: {why}")
            if self._digits is not None:
                self._digits.bound(mask, self._stream, self._stops)
            self._mask = mask
        return self._mask

    def forced(self, stream: Sequence[int]) -> list[int]:
        whole, begin = list(stream), len(stream)
        first, known = self._known
        if first <= begin < len(known) and known[:begin] == whole:
            return known[begin:]
        while len(whole) - begin < MAX_FORCED:
            only = np.flatnonzero(self.allowed(whole))
            if len(only) > 1:
                self._known = begin, whole
                break
            whole.append(int(only[0]))
            if whole[-1] in self._stops:
                break
        return whole[begin:]
