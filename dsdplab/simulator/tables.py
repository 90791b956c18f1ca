"""TM-1 behind the executors' interface, remembered: a choice is computed once in a process, whoever asks for it.

The results are those of :mod:`reference_nodes.runtime.executors` on :mod:`dsdpmodels.tm1`; a test
compares them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import overload

from dsdproto.errors import LocalError
from dsdproto.registry import GrammarKind
from dsdproto.roles._tree_verification import judged
from dsdproto.roles.work import (
    Child,
    DraftDone,
    DraftWork,
    ExpandItem,
    GrammarDone,
    GrammarWork,
    ScoreItem,
    VerifyDone,
    VerifyWork,
    Walked,
)
from dsdproto.sampling import MARGIN_MAX, CoupledSampler, SamplingParameters
from dsdproto.sampling.adjust import Adjuster
from dsdproto.sampling.grammar import GrammarMatcher, TableEngine
from dsdproto.sampling.walk import tree_children
from dsdproto.session import parameters_of
from dsdproto.testmodel import TestModel, advance, context_of
from dsdproto.wire.messages import Contract, Sampling
from dsdproto.wire.parameters import Parameters


@lru_cache(maxsize=1 << 8)
def _sampler(temperature: int, top_k: int, top_p: int, min_p: int, seed: int) -> CoupledSampler:
    return CoupledSampler(SamplingParameters(temperature, top_k, top_p, min_p), seed)


def sampler_of(sampling: Sampling, min_p: int = 0) -> CoupledSampler:
    return _sampler(sampling.temperature, sampling.top_k, sampling.top_p, min_p, sampling.seed)


@lru_cache(maxsize=1 << 4)
def matcher_of(vocabulary: int, table: bytes, stops: tuple[int, ...]) -> GrammarMatcher:
    """It has no place of its own: any number of sessions may share it."""
    return TableEngine(vocabulary).open(GrammarKind.TABLE, table, stops)


@lru_cache(maxsize=1 << 17)
def _choice(model: TestModel, sampler: CoupledSampler, context: int, position: int) -> tuple[int, int]:
    logits, ids = model.candidates(context)
    return sampler.choose(logits, position, ids)


@lru_cache(maxsize=1 << 16)
def _children(model: TestModel, sampler: CoupledSampler, context: int, position: int, width: int) -> tuple[Child, ...]:
    logits, ids = model.candidates(context)
    return tuple(Child(ranked.token, ranked.cost) for ranked in sampler.ranked(logits, position, width, ids))


@lru_cache(maxsize=1 << 14)
def _context(prefix: tuple[int, ...]) -> int:
    return context_of(prefix)


class TableVerifier:
    """:class:`VerifyWork` on TM-1."""

    def __init__(self, model: TestModel) -> None:
        self.model = model

    @overload
    def run(self, work: VerifyWork) -> VerifyDone: ...
    @overload
    def run(self, work: GrammarWork) -> GrammarDone: ...
    def run(self, work: VerifyWork | GrammarWork) -> VerifyDone | GrammarDone:
        if isinstance(work, GrammarWork):
            return GrammarDone(matcher_of(self.model.vocabulary, work.grammar, work.stop_tokens))
        walks = tuple([self._walk(item, self._contexts_of(item)) for item in work.score])
        rows = sum(1 + len(item.tokens) for item in work.score)
        return VerifyDone(walks, work.prefill and len(work.prefill.prefix), rows, 0.0)

    def _walk(self, item: ScoreItem, contexts: Sequence[int]) -> Walked:
        """:param contexts: after the prefix, and after each node of the tree."""
        if item.parameters is not None or item.logprobs is not None:
            return self._judged(item, contexts)
        sampler = sampler_of(item.sampling)
        children = tree_children(item.tokens, item.parents)
        node, position, tokens, margin = 0, len(item.prefix), [], MARGIN_MAX
        while True:
            token, gap = _choice(self.model, sampler, contexts[node], position + len(tokens))
            tokens.append(token)
            margin = min(margin, gap)
            child = children[node].get(token)
            if child is not None:
                node = child
            if child is None or token in item.stop_tokens or len(tokens) == item.limit:
                return Walked(node, tuple(tokens), margin)

    def _contexts_of(self, item: ScoreItem) -> list[int]:
        contexts = [_context(item.prefix)]
        for token, parent in zip(item.tokens, item.parents):
            contexts.append(advance(contexts[parent], token))
        return contexts

    def _judged(self, item: ScoreItem, contexts: Sequence[int]) -> Walked:
        parameters, adjuster, least = item.parameters, None, 0
        if parameters is not None:
            adjuster = Adjuster(parameters, item.prompt, self.model.vocabulary, item.matcher)
            least = parameters.min_p or 0
        sampler = sampler_of(item.sampling, least)
        return judged(item, lambda node: self.model.row(contexts[node]), sampler, adjuster)


class TableDrafter:
    """:class:`DraftWork` on TM-1."""

    def __init__(self, model: TestModel) -> None:
        self.model = model

    def run(self, work: DraftWork) -> DraftDone:
        return DraftDone(tuple(self._expand(item) for item in work.expand), 0.0)

    def _expand(self, item: ExpandItem) -> tuple[tuple[Child, ...], ...]:
        sampler = sampler_of(item.sampling)
        contexts, depths = [_context(item.prefix)], [0]
        for token, parent in zip(item.tokens, item.parents):
            contexts.append(advance(contexts[parent], token))
            depths.append(depths[parent] + 1)
        return tuple(
            _children(self.model, sampler, contexts[node], len(item.prefix) + depths[node], item.width)
            for node in item.nodes
        )


LONGEST = 60
"""Tokens of the longest stream that is compared."""


def alone(contract: Contract, model: TestModel) -> tuple[int, ...]:
    """The target alone, one token at a time, from test model and sampler directly: what every stream must equal.

    Raises LocalError for more than :data:`LONGEST` tokens, and for stop tokens without a grammar that has no end.
    """
    asked = parameters_of(contract)
    if contract.max_tokens > LONGEST or (contract.stop_tokens and (asked is None or asked.grammar is None)):
        raise LocalError(
            f"only streams of up to {LONGEST} tokens without stop tokens can be checked against the target alone"
        )
    return _alone(contract.prompt, contract.sampling, model.target, asked, contract.stop_tokens)[: contract.max_tokens]


@lru_cache(maxsize=1 << 10)
def _alone(
    prompt: tuple[int, ...],
    sampling: Sampling,
    model: TestModel,
    asked: Parameters | None = None,
    stops: tuple[int, ...] = (),
) -> tuple[int, ...]:
    asked = asked or Parameters()
    chosen = SamplingParameters(sampling.temperature, sampling.top_k, sampling.top_p, asked.min_p or 0)
    sampler = CoupledSampler(chosen, sampling.seed)
    matcher = None if asked.grammar is None else matcher_of(model.vocabulary, asked.grammar, stops)
    adjuster = Adjuster(asked, len(prompt), model.vocabulary, matcher)
    context, position, out = context_of(prompt), len(prompt), []
    for _ in range(LONGEST):
        adjuster.begin((*prompt, *out))
        token = sampler.choose(adjuster.row(model.row(context)), position + len(out)).token
        out.append(token)
        context = advance(context, token)
    return tuple(out)
