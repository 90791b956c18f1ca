"""Each family's reasoning and tool call format: detection from the template, parsing and grammar enforcement."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from dsdproto.sampling.grammar import GrammarStuck
from reference_nodes.http.completion.request import read_chat
from reference_nodes.request_error import RequestError
from reference_nodes.text.parsing import CALLS
from reference_nodes.text.request import Request
from reference_nodes.text.vocabulary import Vocabulary
from tests.nodes.text.family_model import Model
from tests.nodes.text.random_schemas import random_schema, random_string
from tests.support.families import DONE, FAMILIES, UNKNOWN_FAMILY, Family, write_family
from tests.support.random_responses import QUESTION, Sample, sample

NON_JSON_FAMILIES = ("Qwen 3.5", "GLM 4.7", "Gemma 4", "LFM 2.5")
"""Families whose arguments are not JSON, one of each kind."""


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Model]:
    return cache(lambda name: Model(tmp_path_factory.mktemp("family") / "m", FAMILIES[name]))


def make_request(tools: list[Any], **more: Any) -> Request:
    return read_chat({"messages": [QUESTION], "tools": tools, **more})


def tool(schema: Any, strict: bool = True, **shared: Any) -> dict[str, Any]:
    """Return a tool ``f`` with one argument ``a``."""
    parameters = {"type": "object", "properties": {"a": schema}, "required": ["a"], **shared}
    return {"type": "function", "function": {"name": "f", "strict": strict, "parameters": parameters}}


# ---------------------------------------------------------------- format detection


def test_every_format_is_detected_from_its_template(model: Callable[[str], Model]) -> None:
    dialects = {name: model(name).vocabulary.dialect for name in FAMILIES}
    found = {name: (each.calls.name, each.known, each.thought is not None) for name, each in dialects.items()}
    assert found == {name: (family.form, True, bool(family.thought)) for name, family in FAMILIES.items()}
    assert [
        call_format.name for call_format in CALLS if call_format not in [each.calls for each in dialects.values()]
    ] == ["JSON"]


@pytest.mark.parametrize(
    ("template", "special", "call_format", "unsupported"),
    [
        (UNKNOWN_FAMILY.template, "", "JSON", True),
        ("{{ tools }} Call within <tool_call></tool_call>. {{ messages[0].content }}", "", "Hermes", False),
        ("{{ tools }} {{ messages[0].content }}", "<|tool_call_start|>", "LFM", False),
        ("{{ tools }} {{ messages[0].content }}", "", "JSON", False),
        ("{{ tools }} {{ raise_exception('no') if messages[-1].role == 'tool' }} tool_calls", "", "JSON", True),
    ],
)
def test_templates_that_write_no_known_call(
    tmp_path: Path, template: str, special: str, call_format: str, unsupported: bool
) -> None:
    dialect = Vocabulary(write_family(tmp_path / "m", Family("", "", special=special), template)).dialect
    assert (dialect.calls.name, dialect.known, dialect.strange) == (call_format, False, unsupported)


# ---------------------------------------------------------------- parsing and grammars


def check_round_trip(model: Model, family: Family, seeds: range) -> None:
    for seed in seeds:
        rng = random.Random(seed)
        call_required = seed % 2 == 1
        response = sample(family, rng, call_required)
        request = make_request(response.tools, tool_choice="required" if call_required else "auto")
        written = response.written(model.vocabulary)
        assert model.parse(request, model.tokenize(written, rng)) == (
            response.thought,
            response.words,
            response.calls,
        ), (
            seed,
            written,
        )
        # The grammar expects a special token's text as ordinary tokens, but here it would encode as that token.
        spelled = any(token in json.dumps(response.calls) for token in family.special.split())
        assert not call_required or spelled or model.allows(request, written), (seed, written)


@pytest.mark.parametrize("name", FAMILIES)
@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 8), marks=pytest.mark.slow)], ids=["0-3", "4-7"])
def test_template_output_is_parsed_and_allowed(model: Callable[[str], Model], name: str, seeds: range) -> None:
    check_round_trip(model(name), FAMILIES[name], seeds)


@pytest.mark.campaign
@pytest.mark.parametrize("name", FAMILIES)
def test_template_output_is_parsed_and_allowed_at_scale(model: Callable[[str], Model], name: str) -> None:
    check_round_trip(model(name), FAMILIES[name], range(8, 1000))


def check_against_jsonschema(model: Model, seeds: range) -> None:
    ended = 0
    for seed in seeds:
        rng = random.Random(seed)
        schema = (random_string if seed % 3 == 0 else random_schema)(rng)
        offered = tool(schema, **{key: schema.pop(key) for key in ("$defs", "components") if key in schema})
        request = make_request([offered], tool_choice="required", parallel_tool_calls=False)
        try:
            tokens = model.sample_allowed(model.matcher(request), rng)
        except (RequestError, GrammarStuck):
            continue  # explicitly rejected, or unsatisfiable
        if tokens is not None:
            ((_, arguments),), ended = model.parse(request, tokens)[2], ended + 1
            schema = offered["function"]["parameters"]
            assert Draft202012Validator(schema).is_valid(arguments), (seed, schema, model.vocabulary.whole(tokens))
    assert ended > len(seeds) / 5


@pytest.mark.parametrize("name", NON_JSON_FAMILIES)
def test_grammar_output_is_a_valid_call(model: Callable[[str], Model], name: str) -> None:
    check_against_jsonschema(model(name), range(25))


@pytest.mark.campaign
@pytest.mark.parametrize("name", FAMILIES)
def test_grammar_output_is_a_valid_call_at_scale(model: Callable[[str], Model], name: str) -> None:
    check_against_jsonschema(model(name), range(25, 1500 if name in NON_JSON_FAMILIES else 100))


@pytest.mark.parametrize("name", ["Qwen 3", "Qwen 3.5", "Gemma 4", "Ministral 3", "gpt-oss", "Llama 3.1"])
def test_strict_tool_leaves_text_and_reasoning_free(model: Callable[[str], Model], name: str) -> None:
    subject, family, tools = model(name), FAMILIES[name], [tool({"type": "integer", "minimum": 5})]

    def written(words: str = "", number: int = 0) -> str:
        reasoning = "Or <tool_call>{}?" if family.thought else ""
        return Sample(tools, reasoning, words, [("f", {"a": number})] if number else []).written(subject.vocabulary)

    free, fitting = make_request(tools), make_request(tools, json_schema={"const": "yes"})
    assert [subject.allows(free, text) for text in (written("So <"), written(number=7), written(number=3))] == [1, 1, 0]
    assert [subject.allows(fitting, text) for text in (written('"yes"'), written(number=7), written("no"))] == [1, 1, 0]
    assert subject.allows(make_request([], guided_regex="a+"), written("aa"))
    assert family.between is None or subject.allows(free, written("So.", 7))


@pytest.mark.parametrize("name", NON_JSON_FAMILIES)
def test_common_schemas_are_enforced_in_each_notation(model: Callable[[str], Model], name: str) -> None:
    node = {"properties": {"of": {"type": "array", "items": {"$ref": "#/$defs/node"}, "maxItems": 1}}, "type": "object"}
    for schema, good, bad in (
        ({"$ref": "#/$defs/node"}, {"of": [{"of": []}]}, {"of": [{}, {}]}),
        ({"anyOf": [{"$ref": "#"}, {"type": "null"}]}, {"a": {"a": None}}, {"a": 1}),
        ({"type": "string", "pattern": "^(a|^b$)$|c"}, "xcx", "ab"),
        ({"type": "string", "format": "uri"}, "https://example.org/a?b", "no uri"),
        ({"type": "string", "format": "date"}, "2026-02-28", "2026-02-30"),
        ({"type": "array", "prefixItems": [{"enum": ["a", 1]}], "items": {"type": "boolean"}}, ["a", True], ["b"]),
        ({"type": "object", "additionalProperties": {"type": "integer"}}, {"x": 1, "y": 2}, {"x": "a"}),
    ):
        tools = [tool(schema, **{"$defs": {"node": node}})]
        texts = [Sample(tools, "Hm.", "", [("f", {"a": a})]).written(model(name).vocabulary) for a in (good, bad)]
        assert [model(name).allows(make_request(tools, tool_choice="required"), text) for text in texts] == [
            True,
            False,
        ], schema


def test_unenforceable_schema_is_rejected_for_strict_tools(model: Callable[[str], Model]) -> None:
    schema = {"type": "string", "format": "ipv6"}
    with pytest.raises(RequestError, match="the format 'ipv6', which Qwen XML tool calls cannot") as caught:
        model("Qwen 3.5").matcher(make_request([tool(schema)]))
    assert caught.value.param == "tools[0].function.parameters"
    model("Qwen 3.5").matcher(make_request([tool(schema, strict=False)], tool_choice="required"))


# ---------------------------------------------------------------- undeclared tools


@pytest.mark.parametrize("name", FAMILIES)
def test_tagged_call_to_an_undeclared_tool_is_a_call(model: Callable[[str], Model], name: str) -> None:
    tools = [tool({"type": "string"}, strict=False)]
    calls = [("files.read-1", {"path": "a.txt"}), ("f", {"a": "b"}), ("Stop", {})]
    reasoning = "Hm." if FAMILIES[name].opened else ""
    expected = Sample(tools, reasoning, "", calls[: 1 if FAMILIES[name].between is None else 3])
    for seed in range(4):
        tokens = model(name).tokenize(expected.written(model(name).vocabulary), random.Random(seed))
        _, text, found = model(name).parse(make_request(tools, stream=seed % 2 == 0), tokens)
        if FAMILIES[name].form == "JSON":
            assert (json.loads(text)["name"], found) == ("files.read-1", []), seed
        else:
            assert (text, found) == ("", expected.calls), seed


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("Qwen 3.5", '{"name": "Ada", "arguments": {}}'),
        ("Qwen 3.5", "<function=other>\n</function>"),
        ("Qwen 3.5", 'Like this:\n```\n<tool_call>{"name": "other", "arguments": {}}</tool_call>\n```'),
        ("Qwen 3.5", '<tool_call>{"name": "other", "arguments": {"a": }}</tool_call>'),
        ("GLM 4.7", "Write <tool_call>...</tool_call> for that."),
    ],
)
def test_doubtful_call_to_an_undeclared_tool_is_text(model: Callable[[str], Model], name: str, text: str) -> None:
    tokens = model(name).tokenize(f"Hm.</think>{text}{DONE}", random.Random(0))
    assert model(name).parse(make_request([tool({}, strict=False)]), tokens) == ("Hm.", text, [])
