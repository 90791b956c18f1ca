"""The last layers of the test model TM-1 as the verifier of a pool, which the conformance suite tests."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from dsdpmodels.base import CacheFull, Counters, Rows, TreeRequest, check_tree
from dsdpmodels.parts._pool import AskStages
from dsdpmodels.parts.split import PartMissing
from dsdpmodels.tm1 import MAX_CONTEXT, Tm1Rows, Tm1Target, parse_options
from dsdproto.prefix import common_prefix_length
from dsdproto.registry import MAX_PASS_ROWS, OperationKind
from dsdproto.roles.layout import Layout
from dsdproto.roles.work import StepsWanted
from dsdproto.testmodel import TestModel
from dsdproto.wire.messages import Operation, Run, SequenceLimits, Step

from .layers import ROW, stage_info
from .sequences import SequenceLayers

MAX_SESSIONS = 8


class Tm1PoolVerifier:
    """See `PoolVerifier`. `options` is the part of the name after "tm-1:". Raises BadRequest and ModelError."""

    limits = SequenceLimits(sequences=MAX_SESSIONS + 1)  # One more for the trial pass.

    def __init__(self, options: str, part: range, max_context: int | None = None) -> None:
        self._model = parse_options(options).target
        self.held = stage_info(self._model, part, None, max_context or MAX_CONTEXT)

    def pooled_target(self, layout: Layout, ask: AskStages) -> _PooledTarget:
        return _PooledTarget(self._model, self.held.part, layout, ask)


@dataclass(slots=True)
class _Sequence:
    number: int
    tokens: list[int] = field(default_factory=list)
    outputs: list[int] = field(default_factory=list)
    """the last layer's row for each token"""


class _PooledTarget:
    """A `TargetBackend` with one sequence for each session. It computes the nodes of a tree path by path."""

    max_rows, max_sessions = Tm1Target.max_rows, MAX_SESSIONS

    def __init__(self, model: TestModel, part: range, layout: Layout, ask: AskStages) -> None:
        self.name, self.vocab_size, self.profile = model.name, model.vocabulary, Tm1Target(model).profile
        self.max_context, self.capacity, self.counters = layout.max_context, layout.slots, Counters()
        self._model, self._ask = model, ask
        self._layers = SequenceLayers(part, Tm1PoolVerifier.limits.sequences)
        self._sequences: dict[Hashable, _Sequence] = {}
        self._released: list[int] = []

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        return common_prefix_length(self._sequences[key].tokens, prefix) if key in self._sequences else 0

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        check_tree(prefix, (), (), self.vocab_size)
        self._compute(key, prefix[: self.cached(key, prefix) + budget])
        return self.cached(key, prefix)

    def score(self, requests: Sequence[TreeRequest]) -> list[Rows]:
        results: list[Rows] = []
        for request in requests:
            check_tree(request.prefix, request.tokens, request.parents, self.vocab_size)
            paths = [list(request.prefix)]
            for token, parent in zip(request.tokens, request.parents):
                paths.append([*paths[parent], token])
            results.append(Tm1Rows(self._model, [self._compute(request.key, path) for path in paths]))
        return results

    def release(self, key: Hashable) -> None:
        if key in self._sequences:
            self._released.append(self._sequences.pop(key).number)

    def _compute(self, key: Hashable, tokens: Sequence[int]) -> int:
        """Return the last layer's row for the last token. Raises CacheFull and PartMissing."""
        if key not in self._sequences:
            free = set(range(Tm1PoolVerifier.limits.sequences)) - {each.number for each in self._sequences.values()}
            if not free:
                raise CacheFull(f"a pool of the test model holds {MAX_SESSIONS} sessions")
            self._sequences[key] = _Sequence(min(free))
        own = self._sequences[key]
        while (start := self.cached(key, tokens)) < len(tokens):
            chunk = tuple(tokens[start : start + MAX_PASS_ROWS])
            lengths, self._released = {**dict.fromkeys(self._released, 0), own.number: start}, []
            cuts = [
                Operation(kind=int(OperationKind.TRUNCATE), sequence=s, other=0, length=n) for s, n in lengths.items()
            ]
            step = Step(job=0, operations=tuple(cuts), runs=(Run(count=len(chunk), sequences=(own.number,)),))
            given = self._ask(StepsWanted((replace(step, tokens=chunk),), ROW.itemsize))
            if given.error or given.renewed:  # The stages have lost all sequences (clause SQ-8).
                for each in self._sequences.values():
                    each.tokens.clear()
                if given.error:
                    raise PartMissing(given.error)
                continue
            own.tokens[start:] = chunk
            own.outputs[start:] = np.frombuffer(self._layers.step(replace(step, rows=given.rows)), ROW).tolist()
        return own.outputs[len(tokens) - 1]
