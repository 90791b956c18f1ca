"""Schema keywords that the grammar engine only approximates are enforced or rejected. jsonschema is the oracle."""

from __future__ import annotations

import json
from typing import Annotated, Any, Literal

import pytest
from jsonschema import Draft202012Validator
from pydantic import BaseModel, Field, TypeAdapter

from reference_nodes.request_error import RequestError
from reference_nodes.text.grammar.structured_output import json_grammar
from reference_nodes.text.schema.exclusive import Exclusion
from reference_nodes.text.schema.keywords import schemas_in
from tests.models.grammar_fixtures import GrammarFixture, accepted_texts, grammars

__all__ = ["grammars"]  # The fixture for a grammar engine with a tiny vocabulary.


def valid_texts(schema: dict[str, Any], *texts: str) -> list[str]:
    """Return the JSON texts that satisfy the schema."""
    return [text for text in texts if Draft202012Validator(schema).is_valid(json.loads(text))]


def one_of(*schemas: Any) -> dict[str, Any]:
    return {"oneOf": list(schemas)}


def object_schema(required: str, **properties: Any) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "required": required.split()}


TEXTS = ("1", "5", "6", "2.5", "null", '"a"', '"aa"', "[1]", "[]", "{}", '{"a": 1}', '{"b": 1}', '{"a": "x"}')


@pytest.mark.parametrize(
    "schema",
    [
        one_of({"type": "integer"}, {"type": "null"}, {"type": ["string", "object"]}),
        one_of({"type": "integer", "maximum": 5}, {"type": "integer", "exclusiveMinimum": 5}),
        one_of({"type": "integer", "exclusiveMaximum": 6}, {"type": "number", "minimum": 6}),
        one_of({"enum": [1, "a"]}, {"const": 5}, {"type": "string", "minLength": 2}),
        one_of({"const": [1]}, {"const": []}, {"const": {"a": 1}}, {"const": None}),
        one_of({"type": "array", "maxItems": 0}, {"type": "array", "minItems": 1, "items": {"type": "integer"}}),
        one_of(
            {"type": "array", "prefixItems": [{"const": 1}], "minItems": 1},
            {"prefixItems": [{"const": 2}], "minItems": 1, "type": "array"},
        ),
        one_of(object_schema("a", a={"type": "integer"}), object_schema("a", a={"type": "string"})),
        one_of(object_schema("a", a={}), object_schema("b", b={})),
        one_of({"$ref": "#/$defs/a"}, {"$ref": "#/$defs/b"})
        | {"$defs": {"a": object_schema("a", a={}), "b": {"type": "null"}}},
        one_of(one_of({"type": "null"}, {"type": "string"}), {"anyOf": [{"const": 1}, {"const": 5}]}),
        one_of(True, False),
    ],
    ids=lambda schema: json.dumps(schema)[11:60],
)
def test_oneof_with_exclusive_branches(grammars: GrammarFixture, schema: dict[str, Any]) -> None:
    allowed = accepted_texts(grammars, json_grammar(schema, ""), TEXTS)
    assert allowed and allowed == valid_texts(schema, *allowed)


@pytest.mark.parametrize(
    ("schema", "pointer"),
    [
        (one_of({"type": "integer"}, {"type": "number"}), "#"),
        (one_of({"type": "integer", "maximum": 5}, {"type": "integer", "minimum": 5}), "#"),
        (one_of({"type": "string", "pattern": "a"}, {"type": "string", "pattern": "b"}), "#"),
        (one_of(True, True), "#"),
        (one_of(object_schema("a", a={}), object_schema("", b={})), "#"),  # {"a": 1} fits both, though one names no `a`
        (object_schema("a", a={"type": "array", "items": one_of({}, {"type": "null"})}), "#/properties/a/items"),
        ({"$defs": {"a/b": one_of({}, {})}, "$ref": "#/$defs/a~1b"}, "#/$defs/a~1b"),
        ({"items": [one_of({}, {})], "type": "array"}, "#/items/0"),
    ],
)
def test_oneof_with_overlapping_branches_is_rejected(schema: dict[str, Any], pointer: str) -> None:
    with pytest.raises(RequestError, match=r"schemas \d and \d of `oneOf`") as fault:
        json_grammar(schema, "format")
    assert fault.value.param == "format" and f"(at {pointer})" in str(fault.value) and "`anyOf`" in str(fault.value)
    assert json_grammar(schema, "format", lenient=True).text


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    name: Literal["Tom", "Kit"]


class Dog(BaseModel):
    kind: Literal["dog", "wolf"]
    name: Literal["Tom", "Rex"]


def test_discriminated_unions(grammars: GrammarFixture) -> None:
    """pydantic does not require fields with defaults, so the schema alone does not distinguish the classes."""
    pets: Any = TypeAdapter(Annotated[Cat | Dog, Field(discriminator="kind")])
    texts = ('{"kind": "cat", "name": "Tom"}', '{"kind": "wolf", "name": "Tom"}', '{"name": "Tom"}', '{"name": "Rex"}')
    assert accepted_texts(grammars, json_grammar(pets.json_schema(), ""), texts) == list(texts[:2])
    assert [type(pets.validate_json(text)) for text in texts[:2]] == [Cat, Dog]


def test_proof_steps_are_bounded() -> None:
    """Recursive schemas, and many alternatives that need pairwise comparison."""
    ring = {"$defs": {"n": object_schema("n", n={"$ref": "#/$defs/n"})}}
    ring["oneOf"] = [{"$ref": "#/$defs/n"}, {"$ref": "#/$defs/n"}]
    many = one_of(*(object_schema(f"k{number}", **{f"k{number}": {}}) for number in range(300)))
    for schema in (ring, many):
        with pytest.raises(RequestError, match="might match schemas"):
            json_grammar(schema, "")
    options = [({"const": number}, None) for number in range(9)]
    assert Exclusion().overlap(options, options) is None
    assert Exclusion(steps=9).overlap(options, options) is not None


def test_escapes_cannot_disguise_property_names(grammars: GrammarFixture) -> None:
    schema = {"type": "object", "properties": {"a": {"type": "integer"}}, "additionalProperties": {"type": "string"}}
    texts = ('{"a": 1}', '{"a": "x"}', r'{"\u0061": "x"}', '{"b": "x"}', r'{"\u0062": "x"}', r'{"b": "\n"}')
    assert accepted_texts(grammars, json_grammar(schema, ""), texts) == ['{"a": 1}', '{"b": "x"}', r'{"b": "\n"}']
    assert accepted_texts(grammars, json_grammar({"const": "a\0"}, ""), [r'"a\u0000"']), "required escapes are allowed"


def test_large_numbers_come_out_right_or_not_at_all(grammars: GrammarFixture) -> None:
    large = 2**63 - 1
    schema = {"type": "integer", "maximum": large, "minimum": -large}
    texts = [str(number) for number in (large - 1023, large, large + 1, -large + 1023, -large - 1, 7)]
    assert accepted_texts(grammars, json_grammar(schema, ""), texts) == [texts[0], texts[3], "7"]
    assert accepted_texts(grammars, json_grammar({"enum": [2**53, 1.5]}, ""), ["9007199254740992", "1.5"])
    for strange in ({"const": 2**53 + 1}, {"items": {"enum": ["a", [{"b": large}]]}}):
        for lenient in (False, True):
            with pytest.raises(RequestError, match=r"`(const|enum)` has \d{16,}, .* write it as a string"):
                json_grammar(strange, "", lenient)


def test_a_name_that_comes_twice_counts_once(grammars: GrammarFixture) -> None:
    texts = ("{}", '{"a": 1}', '{"a": 1, "b": 1}', '{"a": 1, "a": 1}')
    schema = {"type": "object", "required": ["a"], "minProperties": 2}
    assert accepted_texts(grammars, json_grammar(schema, ""), texts) == [texts[2]]
    with pytest.raises(RequestError, match="`minProperties` can be at most 2 here"):
        json_grammar(schema | {"minProperties": 3}, "")


@pytest.mark.parametrize(
    ("name", "good", "bad"),
    [
        (
            "date",
            "1963-06-19 2024-02-29 2000-02-29 2023-12-31",
            "2023-02-29 2100-02-29 2024-02-30 0000-01-01 2024-04-31",
        ),
        ("date-time", "2024-02-29T23:59:59Z 1963-06-19T08:30:06.28+01:00", "2023-02-29T00:00:00Z 1998-12-31T22:59:60Z"),
        ("time", "08:30:06Z 23:59:59.5-08:00", "24:00:00Z 22:59:60Z 08:30:06"),
        ("hostname", "a www.example.com ab-c.d 1.2 a--b", f"xn--X -a a- a..b {'a' * 64} {'a.' * 127}a"),
        ("uuid", "2eb8aa08-aa98-11ea-b4aa-73b441d16380", "2eb8aa08-aa98-11ea-b4aa-73b441d1638"),
    ],
)
def test_formats(grammars: GrammarFixture, name: str, good: str, bad: str) -> None:
    for schema in ({"type": "string", "format": name}, {"type": "string", "format": name, "pattern": "..*"}):
        given = [json.dumps(text) for text in (*good.split(), *bad.split())]
        assert accepted_texts(grammars, json_grammar(schema, ""), given) == [json.dumps(text) for text in good.split()]


@pytest.mark.parametrize(
    ("pattern", "allowed"),
    [(r"^\S$", "a]"), (r"^[^\s\]]$", "a"), (r"^[\S ]$|^\\S$", "a ]"), (r"^[\s\S]$", "a \ufeff]")],
)
def test_whitespace_class_follows_json_schema(grammars: GrammarFixture, pattern: str, allowed: str) -> None:
    shape = json_grammar({"type": "string", "pattern": pattern}, "")
    assert accepted_texts(grammars, shape, [f'"{letter}"' for letter in "a \ufeff]"]) == [
        f'"{letter}"' for letter in allowed
    ]


def test_subschemas_have_json_pointers() -> None:
    schema = {"properties": {"a/b": {"anyOf": [{"items": {}}]}}, "if": True, "enum": [{"items": {}}]}
    pointers = [pointer for pointer, _ in schemas_in(schema)]
    assert pointers == ["#/properties/a~1b/anyOf/0/items", "#/properties/a~1b/anyOf/0", "#/properties/a~1b", "#"]
