"""All output that a compiled schema allows passes jsonschema, and schemas from common generators compile."""

from __future__ import annotations

import json
import random
import re
import uuid
import warnings
from collections import Counter
from fractions import Fraction
from pathlib import Path
from typing import Any, Literal

import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.sampling.grammar import GrammarError
from reference_nodes.request_error import RequestError
from reference_nodes.text.grammar.structured_output import schema_text
from reference_nodes.text.schema.formats import ZOD_DURATION
from reference_nodes.text.schema.patterns import Unenforceable, translate_pattern
from tests.models.grammar_fixtures import GrammarFixture, accepts, grammars, matches_schema
from tests.nodes.text.random_schemas import (
    VALUES,
    random_schema,
    random_string,
)

__all__ = ["grammars"]  # The fixture for a grammar engine with a tiny vocabulary.

EDGE_VALUES = (*VALUES, 0.1, -0.5, 100, 101, 2**53 + 2, 2**60 + 1, 2**63, -(2**63) - 1)


def check_against_jsonschema(grammars: GrammarFixture, seeds: range, make: Any = random_schema) -> None:
    counts = Counter[str]()
    for seed in seeds:
        schema = make(random.Random(seed))
        try:
            matcher = grammars.open_local(schema_text(schema, "schema"))
            texts = [grammars.sample(matcher, 3 * seed + walk, most=40) for walk in range(3)]
        except (RequestError, GrammarError):
            continue
        near = [json.dumps(value, ensure_ascii=False) for value in EDGE_VALUES]
        texts += [text for text in near if accepts(grammars, matcher, text)]
        for text in filter(None, texts):
            counts["texts"] += 1
            with warnings.catch_warnings(action="ignore", category=FutureWarning):  # about `&&` in a character class
                assert matches_schema(text, schema), f"seed {seed}: {text} does not fit {json.dumps(schema)}"
        counts["schemas"] += 1
    assert counts["schemas"] > len(seeds) // 2 and counts["texts"] > 2 * len(seeds)


@pytest.mark.parametrize("make", [random_schema, random_string])
def test_random_schema_output_validates(grammars: GrammarFixture, make: Any) -> None:
    check_against_jsonschema(grammars, range(150), make)


@pytest.mark.campaign
@pytest.mark.parametrize("make", [random_schema, random_string])
def test_random_schema_output_validates_at_scale(grammars: GrammarFixture, make: Any) -> None:
    check_against_jsonschema(grammars, range(150, 5000), make)


def allows(grammars: GrammarFixture, schema: Any, *values: Any) -> list[Any]:
    matcher = grammars.open_local(schema_text(schema, "schema"))
    return [value for value in values if accepts(grammars, matcher, json.dumps(value, ensure_ascii=False))]


def test_oneof_of_objects_allows_only_objects(grammars: GrammarFixture) -> None:
    schema = {"oneOf": [{"properties": {"kind": {"const": word}}, "required": ["kind"]} for word in ("cat", "dog")]}
    assert allows(grammars, schema, "x", None, {"kind": "dog"}) == [{"kind": "dog"}]


def test_references_into_other_keywords_are_followed(grammars: GrammarFixture) -> None:
    def placed(inner: Any) -> dict[str, Any]:
        return {"$ref": "#/components/schemas/A", "components": {"schemas": {"A": inner}}}

    with pytest.raises(RequestError, match=r"`oneOf`.*components~1schemas~1A"):
        schema_text(placed({"oneOf": [{"type": "integer"}, {"type": "number"}]}), "schema")
    date = {"type": "string", "format": "date"}
    tree = placed({"type": "array", "items": {"anyOf": [{"$ref": "#/components/schemas/A"}, date]}})
    assert allows(grammars, tree, [["2024-02-29"]], [["2023-02-29"]]) == [[["2024-02-29"]]]


def test_a_union_may_refer_to_itself_and_leave_its_tag_out(grammars: GrammarFixture) -> None:
    union = {"oneOf": [{"$ref": "#/$defs/leaf"}, {"$ref": "#/$defs/node"}]}
    kinds = {"leaf": {"properties": {"k": {"const": 0}}}, "node": {"properties": {"k": {"const": 1}, "more": union}}}
    right = {"k": 1, "more": {"k": 0}}
    assert allows(grammars, {**union, "$defs": kinds}, right, {"k": 1, "more": {}}) == [right]


@pytest.mark.parametrize(
    ("pattern", "good", "bad"),
    [
        ("^[^|&&;]+$", ["a"], ["a;b|c", "&"]),
        ("^[a-z[\\]]+$", ["a[]"], ["A"]),
        ("^[[:alpha:]]$", [":]"], ["b"]),
        ("^[^]{2}$", ["a\n"], ["a"]),
        ("^[^]]$", ["a"], ["]", "a]"]),
        (r"^a{b\<\/$", ["a{b</"], ["ab"]),
        (r"^.\ud83d\ude00$", ["a😀"], ["\r😀"]),
        (r"(?i)^[\w-.]\Z", ["-", "."], ["+"]),
        ("^(?!-)[a-z-]+$", ["a-"], ["-a"]),
        (r"^(?!\.)(?!.*\.\.)[a-z.]+@x$", ["a.b@x"], [".a@x", "a..b@x"]),
        (r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$", ["-1.5", ".5"], ["", "-."]),
        (r"^(?=.*\d)(?=.*[A-Z]).{3,}$", ["aB1"], ["ab1", "aBc", "B1"]),
    ],
)
def test_patterns_are_those_of_javascript(
    grammars: GrammarFixture, pattern: str, good: list[str], bad: list[str]
) -> None:
    assert allows(grammars, {"type": "string", "pattern": pattern}, *good, *bad) == good


@pytest.mark.parametrize(
    ("keywords", "message"),
    [
        ({"pattern": "a(?<!b)"}, r"`pattern` has look-around, `\(\?<!`"),
        ({"pattern": "^(?!a|bc)"}, "`pattern` has look-around"),
        ({"pattern": r"\ba"}, "a word boundary"),
        ({"pattern": r"(a)\1"}, "a back-reference"),
        ({"patternProperties": {"^(?!a)": {}}, "additionalProperties": False}, "`patternProperties` has look-around"),
        ({"format": "hostname", "maxLength": "9"}, "`maxLength` must be a whole number"),
        ({"oneOf": [{"properties": {"k": {"const": k}}, "required": True} for k in (1, 2)]}, "`required` must be"),
    ],
)
def test_unenforceable_schema_is_rejected_when_strict(
    grammars: GrammarFixture, keywords: dict[str, Any], message: str
) -> None:
    with pytest.raises(RequestError, match=message):
        schema_text(keywords, "schema")
    assert schema_text(keywords, "schema", lenient=True) == schema_text({**keywords, "x-strict": False}, "schema")
    assert allows(grammars, {**keywords, "x-strict": False}, "a", {"k": 1}) == ["a", {"k": 1}]


def test_oversized_schema_is_rejected_early() -> None:
    deep: Any = {}
    for _ in range(101):
        deep = {"items": deep}
    nested: Any = {"const": "a" * 20_000}
    for _ in range(40):
        nested = {"items": nested}
    copies = {"x": nested, "anyOf": [{"$ref": "#/x" + "/items" * depth} for depth in range(40)]}
    for schema, message in (
        (deep, "100 levels"),
        ({"description": "a" * 600_000}, "more than 524288 bytes"),
        (copies, "more than 524288 bytes"),
        ({"enum": [2**63]}, "too large to generate exactly"),
        ({"const": [1e30]}, "too large to generate exactly"),
        ({"const": "\ud800"}, r"a lone surrogate, '\\ud800'"),
    ):
        with pytest.raises(RequestError, match=message):
            schema_text(schema, "schema")


@settings(max_examples=300, deadline=None, derandomize=True)
@given(pieces=st.lists(st.sampled_from([*"[]^-\\(){}|$*.,1au\n", "(?=", "(?!", r"\ud83d", r"\s", r"\p{"]), max_size=9))
def test_any_text_is_translated_as_a_pattern_or_refused(pieces: list[str]) -> None:
    try:
        assert all(isinstance(pattern, str) for pattern in translate_pattern("".join(pieces)))
    except Unenforceable as error:
        assert re.match("look-around|a character class|a back-reference", str(error))


@pytest.mark.parametrize(
    "kind",
    [
        Path, pydantic.UUID1, pydantic.UUID4, pydantic.SecretStr, bytes, pydantic.Base64Bytes, pydantic.Base64UrlBytes,
        pydantic.IPvAnyAddress, Fraction, dict[Literal["a", "b"], bool], dict[uuid.UUID, None],
        pydantic.conint(ge=-(2**63), le=2**63 - 1), pydantic.conint(ge=0, le=2**64 - 1),
    ],
    ids=str,
)  # fmt: skip
def test_pydantic_validates_the_output(grammars: GrammarFixture, kind: Any) -> None:
    adapter: Any = pydantic.TypeAdapter(kind)
    matcher = grammars.open_local(schema_text(adapter.json_schema(), "schema"))
    texts = [text for seed in range(6) if (text := grammars.sample(matcher, seed))]
    assert texts
    for text in texts:
        adapter.validate_json(text)


@pytest.mark.parametrize(
    ("schema", "good", "bad"),
    [
        ({"type": "number", "minimum": -3.4028234663852886e38, "maximum": 3.4028234663852886e38}, -2.5, 4 * 10**38),
        ({"type": "number", "maximum": 1.7976931348623157e308}, 7, "a"),
        ({"type": "string", "format": "starts_with", "pattern": r"^a\..*"}, "a.b", "ab"),
        ({"type": "string", "format": "ends_with", "allOf": [{"pattern": "^a"}, {"pattern": "b$"}]}, "a b", "a"),
        ({"type": "string", "format": "duration", "pattern": ZOD_DURATION}, "P1DT2H", "P"),
        ({"type": "string", "format": "hostname", "pattern": r"^(?=.{1,253}\.?$)[a-z.]+$"}, "a.b", "a..b"),
        ({"propertyNames": {"type": "string"}, "additionalProperties": {"const": 1}}, {"a": 1}, {"a": 2}),
        ({"type": "object", "propertyNames": {"type": "string", "pattern": "^x-"}}, {"x-a": 1}, {"a": 1}),
    ],
)  # fmt: skip
def test_zod_schemas_are_enforced(grammars: GrammarFixture, schema: dict[str, Any], good: Any, bad: Any) -> None:
    assert allows(grammars, schema, good, bad) == [good]
