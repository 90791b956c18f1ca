"""Interface for grammar-constrained decoding, and a toy grammar engine that every implementation provides.

An engine compiles grammars for one vocabulary. A matcher tracks one session's position in one grammar. Matcher state is
never exposed: callers pass all tokens since the prompt, so that any verifier can take over a session.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import numpy as np

from dsdproto.errors import DsdpError
from dsdproto.prefix import common_prefix_length
from dsdproto.registry import MAX_FORCED, GrammarKind


class GrammarError(DsdpError, ValueError):
    """The engine rejects a grammar (the message names the keyword), or the tokens violate the grammar."""


class GrammarStuck(GrammarError):
    """The grammar cannot continue mid-output: it allows no token, or exceeds a limit of its engine."""


class GrammarMatcher(Protocol):
    """One session's position in one grammar.

    ``stream`` is all tokens since the prompt. A matcher keeps its state between calls, and rolls back automatically if
    ``stream`` diverges from the previous one. Both methods raise GrammarError.
    """

    def allowed(self, stream: Sequence[int]) -> np.ndarray:
        """Return the mask of allowed next tokens: bool [vocabulary], at least one True. Callers must not modify it.

        Stop tokens are allowed exactly where the output is complete. Other special tokens are never allowed.
        """

    def forced(self, stream: Sequence[int]) -> list[int]:
        """Return the tokens that must follow ``stream``, each being the only one that :meth:`allowed` permits.

        The list ends at a stop token or after MAX_FORCED tokens. It may end sooner, and may be empty.
        """


class GrammarEngine(Protocol):
    """Compiler of grammars for one vocabulary."""

    name: str
    """identifies everything that the masks depend on (clause S-PAR-3): equal names mean equal masks"""

    def open(self, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> GrammarMatcher:
        """Compile a grammar and return a matcher at its start. May be slow, and may be called from any thread.

        :param kind: a :class:`~dsdproto.registry.GrammarKind`.

        Raises GrammarError if this engine does not support the kind, or rejects the grammar.
        """


# ---------------------------------------------------------------- the toy engine

STATE_BYTES = 5
"""Bytes per state in a table: a bit mask of the allowed residues, then the next state for each residue."""
MAX_STATES = 51
RESIDUES = 4
"""A token's *residue* is its id modulo this number."""
COMPLETE = 1 << RESIDUES
"""Flag in a state's first byte: the output may end in this state."""


class TableEngine:
    """``table/1`` (clause S-PAR-7): a state machine whose input is the token id modulo 4."""

    name = "table/1"

    def __init__(self, vocabulary_size: int) -> None:
        self.vocabulary_size = vocabulary_size

    def open(self, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> TableMatcher:
        if kind != GrammarKind.TABLE:
            raise GrammarError(f"{self.name} takes grammars of kind {GrammarKind.TABLE:d}, not {kind}")
        states, rest = divmod(len(grammar), STATE_BYTES)
        if rest or not 1 <= states <= MAX_STATES:
            text = (
                f"invalid grammar: got a table of {len(grammar)} bytes, "
                f"need 1 to {MAX_STATES} states of {STATE_BYTES} bytes"
            )
            raise GrammarError(text)
        for state in range(states):
            legal, *following = grammar[STATE_BYTES * state : STATE_BYTES * (state + 1)]
            if not 0 < legal < 2 * COMPLETE:
                raise GrammarError(
                    f"grammar state {state} has the invalid token mask {legal}; it must be in 1..{2 * COMPLETE - 1}"
                )
            if max(following) >= states:
                raise GrammarError(f"grammar state {state} leads to state {max(following)}; there are only {states}")
        return TableMatcher(grammar, self.vocabulary_size, stop_tokens)


class TableMatcher:
    """Matcher for a ``table/1`` grammar."""

    def __init__(self, table: bytes, vocabulary_size: int, stop_tokens: Sequence[int]) -> None:
        self._table = table
        self._residues = np.arange(vocabulary_size) % RESIDUES
        self._stops = list(stop_tokens)
        self._stream: list[int] = []
        self._states = [0]
        """the state after each prefix of ``_stream``"""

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
        common = common_prefix_length(self._stream, stream)
        del self._stream[common:], self._states[common + 1 :]
        state = self._states[-1]
        for at, token in enumerate(stream[common:], common):
            if token in self._stops or not self._table[STATE_BYTES * state] >> token % RESIDUES & 1:
                raise GrammarError(f"token {token} at output index {at} is not allowed in grammar state {state}")
            state = self._after(state, token)
            self._stream.append(token)
            self._states.append(state)
        return state

    def _after(self, state: int, token: int) -> int:
        return self._table[STATE_BYTES * state + 1 + token % RESIDUES]

    def _mask(self, state: int) -> np.ndarray:
        legal = self._table[STATE_BYTES * state]
        mask: np.ndarray = (legal >> self._residues & 1).astype(bool)
        mask[self._stops] = bool(legal & COMPLETE)
        if not mask.any():
            raise GrammarError(f"the grammar is stuck: nothing may follow in grammar state {state}")
        return mask
