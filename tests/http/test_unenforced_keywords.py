"""A schema keyword is enforced, rejected or listed in `dsdp-ignored`."""

import json

import pytest

from dsdpmodels.grammar import check_grammar
from dsdproto.sampling.grammar import GrammarError
from reference_nodes.request_error import RequestError
from reference_nodes.text.grammar.structured_output import json_grammar
from reference_nodes.text.schema.formats import STANDARD
from tests.http.official_clients import clients_of
from tests.support.families import FAMILIES
from tests.support.random_responses import QUESTION

ROOMS = {"type": "array", "items": {"type": "string", "enum": ["hall", "kitchen"]}, "uniqueItems": True}
KEYWORDS = [
    ("uniqueItems", True),
    ("uniqueItems", False),
    ("pattern", r"a\b"),
    ("pattern", "a+"),
    ("patternProperties", {r"a\b": {}}),
    ("oneOf", [{"type": "integer"}, {"type": "number"}]),
    ("oneOf", [{"type": "integer"}, {"type": "string"}]),
    ("minProperties", 3),
    ("required", True),
    ("nullable", True),
    ("propertyNames", {"pattern": "a", "maxLength": 2}),
    ("propertyNames", {"maxLength": 2}),
    ("dependentRequired", {"a": ["b"]}),
    ("dependentSchemas", {"a": {"required": ["b"]}}),
    *((name, {"type": "null"}) for name in ("not", "if", "contains", "unevaluatedItems", "unevaluatedProperties")),
    *(("format", name) for name in (*sorted(STANDARD), "entity_id", "base64")),
]


@pytest.fixture(scope="module")
def gemma(tmp_path_factory):
    with clients_of(tmp_path_factory.mktemp("gemma"), FAMILIES["Gemma 4"]) as clients:
        clients.model.set_response("a")
        yield clients


@pytest.mark.parametrize(("keyword", "value"), KEYWORDS)
def test_a_lenient_schema_reports_what_a_strict_one_rejects(keyword, value):
    schema = {"type": "array", "items": {keyword: value}}
    try:
        strict = json_grammar(schema, "schema")
        check_grammar(strict.kind, strict.text.encode())
        expected = set()
    except (RequestError, GrammarError):
        expected = {keyword}
    lenient = json_grammar(schema, "schema", lenient=True)
    check_grammar(lenient.kind, lenient.text.encode())
    assert lenient.unenforced == expected


def test_home_assistant_selectors(gemma):
    properties = {
        "rooms": ROOMS,
        "light": {"type": "string", "format": "entity_id"},
        "color": {"type": "array", "items": {"type": "number"}, "format": "RGB"},
    }
    schema = {"type": "object", "properties": properties}
    body = {"messages": [QUESTION], "format": schema, "options": {"num_predict": 1}, "flavor": "mint"}
    response = gemma.http.post("/api/chat", json=body).raise_for_status()
    assert response.headers.get_list("dsdp-ignored") == ["schema.format, schema.uniqueItems, flavor"]
    schema["x-strict"] = True
    assert gemma.http.post("/api/chat", json=body).status_code == 400


def test_a_set_is_no_longer_than_its_enum():
    assert json.loads(json_grammar(ROOMS, "schema", lenient=True).text)["maxItems"] == 2


def test_a_required_call_reports_what_its_format_cannot_enforce(gemma):
    schema = {"type": "object", "properties": {"word": {"type": "string", "pattern": r"a\b"}}, "maxProperties": 1}
    tools = [{"type": "function", "function": {"name": "find", "parameters": schema}}]
    body = {"messages": [QUESTION], "tools": tools, "tool_choice": "required", "max_tokens": 1, "n": 2}
    response = gemma.http.post("/v1/chat/completions", json=body).raise_for_status()
    assert response.headers["dsdp-ignored"] == "schema.maxProperties, schema.pattern"
