"""The requests of ``dsdp bench structured``, and how their responses are graded."""

from __future__ import annotations

import json

import pytest

from dsdplab.bench._structured_baseline import LlamaBaseline
from dsdplab.bench._structured_requests import Question, questions
from dsdplab.bench.structured import BaselineResponse, ModeResult
from dsdproto.wire.parameters import decode_parameters
from reference_nodes.text.response.session_stats import Generation
from reference_nodes.text.vocabulary import Vocabulary


@pytest.fixture(scope="module")
def requests() -> list[Question]:
    return questions(Vocabulary("smollm2"), "some engine", 50, 0.8, 7)


@pytest.mark.model
def test_each_question_has_a_grammar_and_a_seed(requests: list[Question]) -> None:
    assert len(requests) == 24 and {question.kind for question in requests} == {"public", "extraction", "tools"}
    for question in requests:
        assert question.contract.parameters is not None
        assert decode_parameters(question.contract.parameters).engine == "some engine"
    assert len({question.contract.sampling.seed for question in requests}) == 24


@pytest.mark.model
def test_responses_are_validated_against_schemas(requests: list[Question]) -> None:
    numeric = requests[0]
    assert [numeric.is_right(text) for text in ("3", "4", "three", "3 ", "")] == [True, False, False, True, False]
    call = next(question for question in requests if question.kind == "tools")
    right = {"city": "Oslo", "number_of_days": 3, "temperature_unit": "celsius"}
    for arguments, valid in ((right, True), ({**right, "number_of_days": 99}, False), ({}, False)):
        assert call.is_right(json.dumps({"name": "get_weather_forecast", "arguments": arguments})) is valid
    assert not call.is_right(json.dumps({"name": "get_weather", "arguments": right}))
    assert len(call.whole_schema["anyOf"]) == 4 and numeric.whole_schema == numeric.schema


def test_report_compares_with_llama_cpp() -> None:
    """Three tokens in 1 s against llama.cpp's 2 s is a speedup of 2. There is none if llama.cpp did not run."""
    target_only = BaselineResponse((1, 2, 3), seconds=3.0, first=1.0)
    results = ModeResult("no drafter")
    results.add(target_only, Generation(tokens=[1, 2, 3], first=0.5, last=1.0, seconds=1.0))
    baseline = LlamaBaseline("an address")
    baseline.add(2.0, 3, right=True)
    assert results.over(baseline) == 2.0 and results.over(LlamaBaseline(None)) is None
    assert baseline.document()["tokens_per_second"] == 1.5 and LlamaBaseline(None).document() == {
        "not_run": "--no-llamacpp"
    }
