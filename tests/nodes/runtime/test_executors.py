"""Executors run the roles' jobs on real backends. A failure affects only its own batch item."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest

from dsdpmodels.base import Candidates, ExpandRequest, TreeRequest
from dsdpmodels.ngram import NgramDraft
from dsdpmodels.tm1 import Tm1Target, tm1_draft, tm1_target
from dsdproto.registry import GrammarKind
from dsdproto.roles.work import DraftWork, ExpandItem, GrammarWork, PrefillItem, ScoreItem, VerifyWork, Walked
from dsdproto.sampling import CoupledSampler, SamplingParameters
from dsdproto.testmodel import TestModel, advance, context_of
from dsdproto.wire.messages import Sampling
from dsdproto.wire.parameters import Parameters
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from tests.nodes.runtime.harness import item, sampling

MODEL_OPTIONS = "v=64,s=3"  # Vocabulary size and seed of TM-1, the deterministic test model.
MODEL = TestModel.parse(f"tm-1:{MODEL_OPTIONS}")
PROMPT = (5, 9, 2)


def reference_tokens(prompt: tuple[int, ...], count: int, params: Sampling) -> list[int]:
    """Return the target-only output."""
    sampler = CoupledSampler(SamplingParameters(params.temperature), params.seed)
    context, tokens = context_of(prompt), []
    for position in range(len(prompt), len(prompt) + count):
        tokens.append(sampler.choose(MODEL.row(context), position).token)
        context = advance(context, tokens[-1])
    return tokens


def verify(executor: VerifyExecutor, *items: ScoreItem) -> tuple[Walked | str, ...]:
    """Return each item's last accepted tree node and output tokens, or its error message."""
    return executor.run(VerifyWork(items, None, ())).walks


@pytest.mark.parametrize("temperature", [0.0, 0.8])
def test_verification_accepts_the_matching_tree_path(temperature: float) -> None:
    params = sampling(temperature)
    a, b, c = reference_tokens(PROMPT, 3, params)
    wrong = (a + 1) % 64
    # Nodes: 1 wrong, 2 a, 3 below wrong, 4 b below a.
    tree = item("s", PROMPT, (wrong, a, b, b), (0, 0, 1, 2), sampling=params)
    (result,) = verify(VerifyExecutor(tm1_target(MODEL_OPTIONS)), tree)
    assert isinstance(result, Walked)
    assert (result.accepted, result.tokens) == (4, (a, b, c))


def test_no_drafts_yields_one_token() -> None:
    (result,) = verify(VerifyExecutor(tm1_target(MODEL_OPTIONS)), item("s", PROMPT, (), ()))
    assert isinstance(result, Walked)
    assert (result.accepted, list(result.tokens)) == (0, reference_tokens(PROMPT, 1, sampling()))


def test_limit_and_stop_tokens_end_the_walk_on_the_path() -> None:
    a, b, _ = reference_tokens(PROMPT, 3, sampling())
    executor = VerifyExecutor(tm1_target(MODEL_OPTIONS))
    (result,) = verify(executor, item("s", PROMPT, (a, b), (0, 1), limit=1))
    assert isinstance(result, Walked) and (result.accepted, result.tokens) == (1, (a,))
    (result,) = verify(executor, item("s", PROMPT, (a, b), (0, 1), stop_tokens=(b,)))
    assert isinstance(result, Walked) and (result.accepted, result.tokens) == (2, (a, b))


def test_one_bad_item_does_not_spoil_the_batch() -> None:
    executor = VerifyExecutor(tm1_target(MODEL_OPTIONS))
    walks = verify(executor, item("a", PROMPT, (), ()), item("b", (1, 99), (), ()), item("c", (7,), (), ()))
    assert isinstance(walks[0], Walked) and list(walks[0].tokens) == reference_tokens(PROMPT, 1, sampling())
    assert isinstance(walks[1], str) and "99" in walks[1]
    assert isinstance(walks[2], Walked) and list(walks[2].tokens) == reference_tokens((7,), 1, sampling())


class _NanTarget(Tm1Target):
    def score(self, requests: Sequence[TreeRequest]):  # type: ignore[no-untyped-def]
        rows = super().score(requests)
        for request, row in zip(requests, rows):
            if request.key == "nan":
                row.row = lambda node: np.full(64, np.nan, np.float32)  # type: ignore[method-assign]
        return rows


def test_nan_logits_fail_only_their_item() -> None:
    walks = verify(VerifyExecutor(_NanTarget(MODEL)), item("nan", PROMPT, (), ()), item("fine", PROMPT, (), ()))
    assert isinstance(walks[0], str) and "NaN" in walks[0]
    assert isinstance(walks[1], Walked)


def test_prefill_release_and_rows() -> None:
    backend = tm1_target(MODEL_OPTIONS)
    executor = VerifyExecutor(backend)
    prompt = tuple(range(20))
    done = executor.run(VerifyWork((), PrefillItem("s", prompt, 8), ()))
    assert (done.prefilled, done.rows, done.walks) == (8, 0, ())
    done = executor.run(VerifyWork((item("s", prompt, (1, 2), (0, 1)),), None, ()))
    assert done.rows == 12 + 2 and done.prefilled is None and done.seconds > 0
    # The end of the prefix is now cached, as for a repeated prompt, so only the drafts are computed.
    assert executor.run(VerifyWork((item("s", prompt, (1, 2), (0, 1)),), None, ())).rows == 2
    executor.run(VerifyWork((), None, ("s",)))
    assert backend.cached("s", prompt) == 0 and len(executor._samplers) == 0
    assert "99" in str(executor.run(VerifyWork((), PrefillItem("s", (99,), 8), ())).prefilled)


class ForcingGrammar:
    """A mock grammar engine that forces 7, 8, 9 and then allows anything."""

    name = "bound"

    def open(self, kind: int, grammar: bytes, stop_tokens: Sequence[int]) -> ForcingGrammar:
        return self

    def allowed(self, stream: Sequence[int]) -> np.ndarray:
        return np.arange(64) == 7 + len(stream) if len(stream) < 3 else np.ones(64, bool)

    def forced(self, stream: Sequence[int]) -> list[int]:
        return [7, 8, 9][len(stream) :]


def test_grammar_returns_its_forced_prefix() -> None:
    done = VerifyExecutor(tm1_target(MODEL_OPTIONS), grammars=[ForcingGrammar()]).run(GrammarWork("bound", 0, b"", ()))
    assert isinstance(done.matcher, ForcingGrammar) and done.begins == (7, 8, 9)


def expand(executor: DraftExecutor, *items: ExpandItem):  # type: ignore[no-untyped-def]
    return executor.run(DraftWork(items, ())).children


@pytest.mark.parametrize("temperature", [0.0, 0.8])
def test_perfect_drafter_matches_the_target(temperature: float) -> None:
    params = sampling(temperature)
    a, b, c = reference_tokens(PROMPT, 3, params)
    request = ExpandItem("s", PROMPT, (a, b), (0, 1), (0, 1, 2), params, 3)
    (nodes,) = expand(DraftExecutor(tm1_draft(MODEL_OPTIONS)), request)
    assert [children[0].token for children in nodes] == [a, b, c]
    for children in nodes:
        assert len(children) == 3
        scores = [child.score for child in children]
        assert scores == sorted(scores) and scores[0] >= 0 and scores[-1] <= 255


def test_ngram_candidates_are_ranked_and_may_be_empty() -> None:
    prompt = (1, 2, 3, 4, 1, 2)
    request = ExpandItem("s", prompt, (9,), (0,), (0, 1), sampling(), 2)
    (nodes,) = expand(DraftExecutor(NgramDraft()), request)
    assert [child.token for child in nodes[0]] == [3]
    assert nodes[1] == ()


def test_ngram_applies_grammar_and_penalties_over_the_session_vocabulary() -> None:
    """A full row for its 2^31 tokens would not fit in memory."""
    prompt = (1, 2, 3, 4, 1, 2)
    odd = Parameters(engine="table/1", kind=GrammarKind.TABLE, grammar=b"\x0a\x00\x00\x00\x00")
    even = replace(odd, grammar=b"\x05\x00\x00\x00\x00")
    for parameters, follows in ((odd, [3]), (Parameters(presence=65536), [3]), (even, [])):
        more = {"parameters": parameters, "prompt": len(prompt), "vocabulary_size": 512}
        request = ExpandItem("s", prompt, (), (), (0,), sampling(), 2, **more)  # type: ignore[arg-type]
        ((children,),) = expand(DraftExecutor(NgramDraft()), request)
        assert [child.token for child in children] == follows


class _BrokenDraft(NgramDraft):
    def expand(self, requests: Sequence[ExpandRequest]) -> list[list[Candidates]]:
        answers = super().expand(requests)
        return [
            [Candidates(found.ids, np.full(len(found.logits), np.nan, np.float32)) for found in answer]
            if request.key == "nan"
            else answer
            for request, answer in zip(requests, answers)
        ]


def test_a_drafter_item_that_fails_leaves_the_others_alone() -> None:
    prompt = (1, 2, 3, 4, 1, 2)

    def request(key: str, tokens: tuple[int, ...] = (), parents: tuple[int, ...] = (), node: int = 0) -> ExpandItem:
        return ExpandItem(key, prompt, tokens, parents, (node,), sampling(), 2)

    children = expand(DraftExecutor(_BrokenDraft()), request("fine"), request("nan"), request("lost", node=5))
    assert [child.token for child in children[0][0]] == [3]
    assert "NaN" in children[1]
    assert "node 5" in children[2]
