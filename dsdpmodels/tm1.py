"""TM-1 as a backend: the integer test model behind the same interface as a real one."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import numpy as np

from dsdpmodels._testmodel.layers import LayersStage
from dsdpmodels._testmodel.layers import stage_info as held_of
from dsdproto._images import ImageToken, with_placeholders
from dsdproto.prefix import common_prefix_length
from dsdproto.registry import STATE_BLOCK
from dsdproto.sampling.parameters import Q16
from dsdproto.state.names import TM1_LAYOUT
from dsdproto.testmodel import CONTEXT_START, LAYERS, STATE_VALUES, ModelNameError, TestModel, advance, state_row

from .base import (
    BadRequest,
    CacheFull,
    Candidates,
    Choose,
    Counters,
    ExpandRequest,
    NumericProfile,
    Rows,
    StateDiffers,
    TreeRequest,
    check_tree,
)

ROW_BYTES = 8 * STATE_VALUES
MAX_CONTEXT = 1 << 14
"""Any number would do; this one lets a test fill the context."""


def _input(token: int) -> int:
    """Return the u64 that a token or an image row adds to the context (clause IM-9)."""
    return int.from_bytes(token.row, "little") if isinstance(token, ImageToken) else int(token)


def _text(prefix: Sequence[int]) -> Sequence[int]:
    return with_placeholders(prefix) if isinstance(max(prefix, default=0), ImageToken) else prefix


class _Contexts:
    """Each session's prefix and the TM-1 context after each of its tokens, so that a longer one costs what is new."""

    def __init__(self) -> None:
        self._known: dict[Hashable, tuple[list[int], list[int]]] = {}

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """How many leading positions of ``prefix`` are known."""
        return common_prefix_length(self._known.get(key, ([], []))[0], prefix)

    def of(self, key: Hashable, prefix: Sequence[int], budget: int | None = None) -> int:
        """The context after at most `budget` more tokens of `prefix` than are known."""
        tokens, contexts = self._known.get(key, ([], []))
        common = self.cached(key, prefix)
        if common < len(tokens):
            tokens, contexts = tokens[:common], contexts[:common]
        context = contexts[-1] if contexts else CONTEXT_START
        for token in prefix[len(tokens) : None if budget is None else len(tokens) + budget]:
            context = advance(context, _input(token))
            tokens.append(int(token))
            contexts.append(context)
        self._known[key] = (tokens, contexts)
        return context

    def of_positions(self, key: Hashable, prefix: Sequence[int]) -> list[int]:
        """The context after each token of `prefix`. Raises BadRequest where the session has not come so far."""
        tokens, contexts = self._known.get(key, ([], []))
        if tokens[: len(prefix)] != list(prefix):
            raise BadRequest(
                f"cannot export the KV cache: positions up to {len(prefix)} are not computed for this session"
            )
        return contexts[: len(prefix)]

    def put(self, key: Hashable, prefix: Sequence[int], contexts: Sequence[int]) -> None:
        """Go on from the contexts of the last positions of `prefix`, which were computed elsewhere."""
        before = self.of_positions(key, prefix[: len(prefix) - len(contexts)])
        self._known[key] = ([int(token) for token in prefix], [*before, *contexts])

    def nodes(self, key: Hashable, prefix: Sequence[int], tokens: Sequence[int], parents: Sequence[int]) -> list[int]:
        """The context of every node."""
        contexts = [self.of(key, prefix)]
        for token, parent in zip(tokens, parents):
            contexts.append(advance(contexts[parent], int(token)))
        return contexts

    def release(self, key: Hashable) -> None:
        self._known.pop(key, None)

    def rename(self, key: Hashable, new: Hashable, length: int | None = None) -> None:
        known = self._known.pop(key, None)
        if known is not None:
            self._known[new] = (known[0][:length], known[1][:length])

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        tokens, contexts = self._known.get(source, ([], []))
        self._known[key] = (tokens[:length], contexts[:length])

    @property
    def sessions(self) -> frozenset[Hashable]:
        return frozenset(self._known)

    @property
    def held(self) -> int:
        """Positions of all sessions."""
        return sum([len(tokens) for tokens, _ in self._known.values()])


class Tm1Rows:
    def __init__(self, model: TestModel, contexts: Sequence[int]) -> None:
        self._model, self._contexts = model, contexts

    def __len__(self) -> int:
        return len(self._contexts)

    def row(self, node: int) -> np.ndarray:
        return self._model.row(self._contexts[node])


class Tm1Target:
    """TM-1 as a target (see `TargetBackend`); a row is -inf but for its few candidates. Where it is named as one of
    its drafters, that one is its draft head.
    """

    max_rows = 256
    image_hidden = 4
    layout, block_bytes = TM1_LAYOUT, STATE_BLOCK * ROW_BYTES

    def __init__(self, model: TestModel, capacity: int | None = None, max_context: int | None = None) -> None:
        """`capacity`: positions that it agrees to hold, as if they cost anything; None: any number."""
        self._model, self._contexts = model.target, _Contexts()
        self._head, self.has_head = model, model.agreement_q16 < Q16
        self.capacity, self.max_context = capacity, max_context or MAX_CONTEXT
        self.name, self.vocab_size = self._model.name, self._model.vocabulary
        self.profile = NumericProfile("none", "integers", f"tm-1 {self.name}")
        self.counters = Counters()

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """How many leading positions of `prefix` are computed already."""
        return self._contexts.cached(key, prefix)

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        """Compute at most `budget` more positions of `prefix`; returns how many are now computed."""
        check_tree(_text(prefix), (), (), self.vocab_size)
        self._contexts.of(key, prefix, budget)
        self._check_held()
        return self._contexts.cached(key, prefix)

    def rename(self, key: Hashable, new: Hashable, length: int | None = None) -> None:
        """What is computed of one session, up to `length` positions, belongs to another from now on."""
        self._contexts.rename(key, new, length)

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        """Begin session `key` with what is computed of `source`, at most `length` positions."""
        self._contexts.share(key, source, length)

    def as_stage(self) -> LayersStage:
        """See `Assists`."""
        return LayersStage(held_of(self._model, range(LAYERS), None, self.max_context))

    def export(self, key: Hashable, prefix: Sequence[int], start: int) -> bytes:
        """The block of positions `start` to `start` + 63 of `prefix` (see `StateBackend`)."""
        contexts = self._contexts.of_positions(key, prefix[: start + STATE_BLOCK])
        return b"".join([state_row(context) for context in contexts[start:]])

    def adopt(self, key: Hashable, prefix: Sequence[int], start: int, blocks: Sequence[bytes]) -> int:
        """Go on from blocks that were computed elsewhere (see `StateBackend`)."""
        have, end = self._contexts.cached(key, prefix), start + STATE_BLOCK * len(blocks)
        if any(len(block) != self.block_bytes for block in blocks) or start > have or end > len(prefix):
            raise BadRequest(
                f"cannot import {len(blocks)} KV cache blocks at position {start}: "
                f"wrong block size or range ({have} of {len(prefix)} positions are computed)"
            )
        if end <= have:
            return have
        rows = b"".join(blocks)[(have - start) * ROW_BYTES :]
        contexts = [int.from_bytes(rows[at : at + 8], "big") for at in range(0, len(rows), ROW_BYTES)]
        before = contexts[-2] if len(contexts) > 1 else self._contexts.of(key, prefix[:have])
        if state_row(advance(before, _input(prefix[end - 1]))) != rows[-ROW_BYTES:]:
            raise StateDiffers(
                f"the imported KV cache of position {end - 1} differs from the one computed here, so it is rejected"
            )
        self._contexts.put(key, prefix[:end], contexts)
        self._check_held()
        return end

    def score(self, requests: Sequence[TreeRequest]) -> list[Rows]:
        """Rows for every node of every request."""
        for r in requests:
            check_tree(_text(r.prefix), r.tokens, r.parents, self.vocab_size)
        self.counters.forwards += 1
        self.counters.rows += sum(1 + len(r.tokens) for r in requests)
        rows = [Tm1Rows(self._model, self._contexts.nodes(r.key, r.prefix, r.tokens, r.parents)) for r in requests]
        self._check_held()
        return rows

    def guess(self, key: Hashable, prefix: Sequence[int], count: int, choose: Choose) -> list[int]:
        """See `Guesses`. Nothing of the guesses is kept, nor of the token before them."""
        known = self._contexts.cached(key, prefix)
        context, guesses = self._contexts.of_positions(key, prefix[:known])[-1] if known else CONTEXT_START, list[int]()
        for token in prefix[known:]:
            context = advance(context, _input(token))
        while len(guesses) < count * self.has_head and (guess := choose(self._head.row(context), guesses)) is not None:
            guesses.append(guess)
            context = advance(context, guess)
        return guesses

    @property
    def sessions(self) -> frozenset[Hashable]:
        """Keys of those of which anything is computed."""
        return self._contexts.sessions

    def _check_held(self) -> None:
        if self.capacity is not None and self._contexts.held > self.capacity:
            raise CacheFull(f"{self._contexts.held} positions exceed the cache capacity of {self.capacity}")

    def release(self, key: Hashable) -> None:
        """Forget the session."""
        self._contexts.release(key)


class Tm1Draft:
    """TM-1 as a drafter (see `DraftBackend`), as often right as its name says."""

    max_context = MAX_CONTEXT

    def __init__(self, model: TestModel, max_context: int | None = None) -> None:
        self._model, self._contexts = model, _Contexts()
        self.max_context = max_context or self.max_context
        self.name, self.vocab_size = model.name, model.vocabulary
        self.counters = Counters()

    def expand(self, requests: Sequence[ExpandRequest]) -> list[list[Candidates]]:
        """The candidates of each requested node."""
        answers = []
        for r in requests:
            check_tree(r.prefix, r.tokens, r.parents, self.vocab_size)
            contexts = self._contexts.nodes(r.key, r.prefix, r.tokens, r.parents)
            if any(not 0 <= node < len(contexts) for node in r.nodes):
                raise BadRequest(f"invalid nodes {list(r.nodes)}: the tree has nodes 0..{len(contexts) - 1}")
            answers.append([self._candidates(contexts[node]) for node in r.nodes])
        self.counters.forwards += 1
        self.counters.rows += sum(len(r.nodes) for r in requests)
        return answers

    def _candidates(self, context: int) -> Candidates:
        logits, ids = self._model.candidates(context)
        return Candidates(np.array(ids, np.int32), np.array(logits, np.float32))

    def release(self, key: Hashable) -> None:
        """Forget the session."""
        self._contexts.release(key)


def parse_options(options: str) -> TestModel:
    """The model behind "tm-1:". Raises BadRequest for a bad name."""
    try:
        return TestModel.parse(f"tm-1:{options}" if options else "tm-1")
    except ModelNameError as error:
        raise BadRequest(str(error)) from error


def tm1_target(options: str = "", capacity: int | None = None, max_context: int | None = None) -> Tm1Target:
    """From what stands behind "tm-1:"; drafter keys name its draft head. Raises BadRequest for a bad name."""
    return Tm1Target(parse_options(options), capacity, max_context)


def tm1_draft(options: str = "", max_context: int | None = None) -> Tm1Draft:
    """From what stands behind "tm-1:", for example "a=52429,d=1". Raises BadRequest for a bad name."""
    return Tm1Draft(parse_options(options), max_context)
