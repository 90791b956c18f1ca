"""Apply a session's grammar and penalties to drafts, so that they match the target's choices (clause S-PAR-1)."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from dsdpmodels.base import Candidates
from dsdproto.registry import GrammarKind
from dsdproto.roles.work import ExpandItem
from dsdproto.sampling.adjust import MASKED, Adjuster
from dsdproto.sampling.coupled import RowError
from dsdproto.sampling.grammar import GrammarEngine, GrammarError, GrammarMatcher, TableEngine
from dsdproto.wire.parameters import Parameters

NO_CANDIDATES = Candidates(np.zeros(0, np.int32), np.zeros(0, np.float32))
"""No candidates, which ends this branch of the draft tree."""
MAX_FALLBACK_TOKENS = 8
"""If the grammar allows none of the drafter's candidates but at most this many tokens, those are drafted instead."""


@dataclass(slots=True)
class _SessionConstraints:
    """The grammar and penalty state of one session."""

    parameters: Parameters
    adjuster: Adjuster
    vocabulary_size: int
    matcher: GrammarMatcher | None = None
    """None if there is no grammar, it is still compiling, or this drafter cannot apply it"""


@dataclass(slots=True)
class DraftConstraints:
    """The grammar and penalty state of all sessions that one drafter serves.

    :param engine: compiles grammars for the vocabulary; with None, only table grammars are supported. It may differ
        from the target's engine, since a wrongly excluded token only costs drafts.
    """

    vocabulary_size: int
    engine: GrammarEngine | None = None
    _sessions: dict[Hashable, _SessionConstraints] = field(default_factory=dict)

    def forget(self, session: Hashable) -> None:
        self._sessions.pop(session, None)

    def choosable(self, item: ExpandItem, path: Sequence[int], found: Candidates) -> Candidates:
        """Return the candidates for the token after ``item.prefix`` + ``path``, with grammar and penalties applied.

        :param item: a request to expand one session's draft tree. Its ``prompt`` is the prompt's length in tokens.
        :param found: the draft model's token IDs and logits for that position.
        """
        if item.parameters is None:
            return found
        state = self._sessions.get(item.session)
        if state is None or state.parameters is not item.parameters:
            state = self._sessions[item.session] = self._begin(item, item.parameters)
        text = (*item.prefix, *path)
        if state.matcher is not None:
            try:
                found = _legal(state.matcher.allowed(text[item.prompt :]), found)
            except GrammarError:
                found = self._on_violation(state, item, found)
        return _penalised(state.adjuster, text, found, state.vocabulary_size)

    def _on_violation(self, state: _SessionConstraints, item: ExpandItem, candidates: Candidates) -> Candidates:
        """Handle a grammar violation by a draft made before the grammar compiled, or by the committed prefix."""
        assert state.matcher is not None
        try:
            state.matcher.allowed(item.prefix[item.prompt :])
        except GrammarError:  # the target interprets the grammar differently, so stop applying it
            state.matcher = None
            return candidates
        return NO_CANDIDATES

    def _begin(self, item: ExpandItem, parameters: Parameters) -> _SessionConstraints:
        # The grammar is applied here rather than by the Adjuster, to take the drafter's candidates into account.
        others = replace(parameters, engine=None, kind=None, grammar=None)
        size = min(self.vocabulary_size, item.vocabulary_size or self.vocabulary_size)
        state = _SessionConstraints(parameters, Adjuster(others, item.prompt, size), size)
        if parameters.kind == GrammarKind.TABLE:
            self._compile(state, TableEngine(size), item.stop_tokens)
        elif parameters.grammar is not None and self.engine is not None:
            # Compiling can take half a second, which must not delay other sessions' drafts.
            args = (state, self.engine, item.stop_tokens)
            threading.Thread(target=self._compile, args=args, name="grammar of a draft", daemon=True).start()
        return state

    def _compile(self, state: _SessionConstraints, engine: GrammarEngine, stop_tokens: Sequence[int]) -> None:
        """Compile the session's grammar and store its matcher in ``state``."""
        assert state.parameters.kind is not None and state.parameters.grammar is not None
        with contextlib.suppress(GrammarError):  # the target reports grammar errors; drafting continues unconstrained
            state.matcher = engine.open(state.parameters.kind, state.parameters.grammar, stop_tokens)


def _legal(allowed: np.ndarray, candidates: Candidates) -> Candidates:
    """Return the candidates that the grammar allows. If there are none, return all allowed tokens if they are few."""
    ids = np.arange(len(candidates.logits), dtype=np.int32) if candidates.ids is None else candidates.ids
    keep = allowed[ids] & (candidates.logits > MASKED)
    if keep.any():
        return Candidates(ids[keep], candidates.logits[keep])
    ids = np.flatnonzero(allowed).astype(np.int32)
    return Candidates(ids, np.zeros(len(ids), np.float32)) if len(ids) <= MAX_FALLBACK_TOKENS else NO_CANDIDATES


def _penalised(adjuster: Adjuster, text: Sequence[int], candidates: Candidates, size: int) -> Candidates:
    """Apply logit bias and penalties to the candidates."""
    if not adjuster.penalises or not len(candidates.logits):
        return candidates
    ids = slice(None) if candidates.ids is None else candidates.ids
    row = np.full(size, MASKED, np.float32)
    row[ids] = candidates.logits
    adjuster.begin(text)
    with contextlib.suppress(RowError):  # the ranking step reports invalid rows
        return Candidates(candidates.ids, adjuster.row(row)[ids])
    return candidates
