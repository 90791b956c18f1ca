"""Grammars: which tokens may come next. The interface, and a toy engine that every implementation has.

An engine knows one vocabulary and opens grammars in it; a matcher is one session's place in one grammar. Nobody speaks
of an engine's states: a caller names the tokens since the prompt, so that any verifier can take over.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np

from dsdproto.errors import DsdpError
from dsdproto.registry import MAX_FORCED, GrammarKind


class GrammarError(DsdpError, ValueError):
    """A grammar that its engine does not take (the text names the keyword), or tokens that the grammar excludes."""


class GrammarStuck(GrammarError):
    """The grammar itself is at fault in the middle of a text: it leaves no token, or passes a limit of its engine."""


class GrammarMatcher(Protocol):
    """One session's place in one grammar.

    ``stream``: all tokens since the prompt. A matcher keeps its place from call to call and goes back by itself where
    another stream is named. Both methods raise GrammarError.
    """

    def allowed(self, stream: Sequence[int]) -> np.ndarray:
        """What may follow ``stream``: bool [vocabulary], at least one True. The caller does not write to it.

        A stop token is allowed exactly where the text is complete, any other special token never.
        """

    def forced(self, stream: Sequence[int]) -> list[int]:
        """The tokens that must follow ``stream``: each is the only one that :meth:`allowed` names in its place.

        Ends with a stop token at the latest, and after MAX_FORCED tokens; may end sooner, and may be empty.
        """


class GrammarEngine(Protocol):
    """The grammars of one vocabulary."""

    name: str
    """stands for everything that the masks depend on (clause S-PAR-3): engines of one name give the same ones"""

    def open(self, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> GrammarMatcher:
        """A place before the first token. Called in any thread; may take long.

        :param kind: a :class:`~dsdproto.registry.GrammarKind`.

        Raises GrammarError for a kind that this engine does not have, and for a grammar that it does not take.
        """


# ---------------------------------------------------------------- the toy

STATE_BYTES = 5
MAX_STATES = 51
RESIDUES = 4
COMPLETE = 1 << RESIDUES
"""In a state's first byte: the text may end here."""


class TableEngine:
    """``table/1`` (clause S-PAR-7): a table of states in which a token counts by its remainder modulo 4."""

    name = "table/1"

    def __init__(self, vocabulary_size: int) -> None:
        self.vocabulary_size = vocabulary_size

    def open(self, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> TableMatcher:
        if kind != GrammarKind.TABLE:
            raise GrammarError(f"{self.name} takes grammars of kind {GrammarKind.TABLE:d}, not {kind}")
        states, rest = divmod(len(grammar), STATE_BYTES)
        if rest or not 1 <= states <= MAX_STATES:
            text = f"a table of {len(grammar)} bytes; {STATE_BYTES} for each of 1 to {MAX_STATES} states are needed"
            raise GrammarError(text)
        for state in range(states):
            legal, *following = grammar[STATE_BYTES * state : STATE_BYTES * (state + 1)]
            if not 0 < legal < 2 * COMPLETE:
                raise GrammarError(f"state {state} begins with {legal}; 1 to {2 * COMPLETE - 1} are allowed")
            if max(following) >= states:
                raise GrammarError(f"state {state} leads to state {max(following)}; there are {states}, from 0 on")
        return TableMatcher(grammar, self.vocabulary_size, stop_tokens)


class TableMatcher:
    """A place in a table, found anew for each stream."""

    def __init__(self, table: bytes, vocabulary_size: int, stop_tokens: Sequence[int]) -> None:
        self._table = table
        self._residues = np.arange(vocabulary_size) % RESIDUES
        self._stops = list(stop_tokens)

    def allowed(self, stream: Sequence[int]) -> np.ndarray:
        return self._mask(self._state(stream))

    def forced(self, stream: Sequence[int]) -> list[int]:
        found: list[int] = []
        state = self._state(stream)
        while len(found) < MAX_FORCED:
            only = np.flatnonzero(self._mask(state))
            if len(only) > 1:
                break
            found.append(int(only[0]))
            if found[-1] in self._stops:
                break
            state = self._after(state, found[-1])
        return found

    def _state(self, stream: Sequence[int]) -> int:
        state = 0
        for at, token in enumerate(stream):
            if token in self._stops or not self._table[STATE_BYTES * state] >> token % RESIDUES & 1:
                raise GrammarError(f"token {token} at {at} of the stream is not allowed in state {state}")
            state = self._after(state, token)
        return state

    def _after(self, state: int, token: int) -> int:
        return self._table[STATE_BYTES * state + 1 + token % RESIDUES]

    def _mask(self, state: int) -> np.ndarray:
        legal = self._table[STATE_BYTES * state]
        mask: np.ndarray = (legal >> self._residues & 1).astype(bool)
        mask[self._stops] = bool(legal & COMPLETE)
        if not mask.any():
            raise GrammarError(f"nothing may follow in state {state}")
        return mask
