"""Output grammars: JSON schemas, tool calls in a template's format, and reasoning before them."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any

import pytest
from pydantic import BaseModel

from dsdproto.registry import GrammarKind
from dsdproto.sampling.grammar import GrammarError
from reference_nodes.errors import UsageError
from reference_nodes.text.grammar.structured_output import (
    OutputGrammar,
    choice_grammar,
    json_grammar,
    regex_grammar,
    schema_of,
    schema_text,
    with_reasoning_prefix,
)
from reference_nodes.text.grammar.tools import JsonCallStyle, ToolSettings, tool_call_grammar, with_tools_in_prompt
from tests.models.grammar_fixtures import GrammarFixture, accepted_texts, grammars

__all__ = ["grammars"]  # The fixture for a grammar engine with a tiny vocabulary.

WEATHER = {
    "type": "object",
    "properties": {"city": {"type": "string", "maxLength": 9}, "days": {"type": "integer"}},
    "required": ["city"],
}


def tool(name: str, parameters: dict[str, Any]) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name, "description": "", "parameters": parameters}}


TOOLS = [tool("weather", WEATHER), tool("time", {"type": "object", "properties": {}})]
VALID_CALL = '{"name": "weather", "arguments": {"city": "Oslo"}}'
INVALID_CALL = '{"name": "weather", "arguments": {"town": "Oslo"}}'
TIME_CALL = '{"name": "time", "arguments": {}}'


def in_call_tags(call: str) -> str:
    return f"<tool_call>\n{call}\n</tool_call>"


def test_vacuous_keywords_are_accepted(grammars: GrammarFixture) -> None:
    """The grammar engine rejects `uniqueItems` and counts such as 2.0, so the schema must be normalized first."""
    schema = {"type": "array", "items": {"enum": [7]}, "uniqueItems": False, "minItems": 1.0, "maxItems": 2.0}
    assert accepted_texts(grammars, json_grammar(schema, ""), ("[]", "[7]", "[7, 7]", "[7, 7, 7]")) == ["[7]", "[7, 7]"]
    with pytest.raises(GrammarError, match="uniqueItems"):
        accepted_texts(grammars, json_grammar({**schema, "uniqueItems": True}, ""), ())


def test_calls_in_tags(grammars: GrammarFixture) -> None:
    """Required calls (several, one, or of a named tool), then optional calls with free text or a JSON response."""
    call_format = JsonCallStyle(marked=True, lines=True)
    one, two, wrong = (
        in_call_tags(VALID_CALL),
        f"{in_call_tags(VALID_CALL)}\n{in_call_tags(TIME_CALL)}",
        in_call_tags(INVALID_CALL),
    )
    texts = (one, two, wrong, "Hi", f"Hi {one}", f"Hi {wrong}", "a < b", f"{one} and so")
    required, strict = ToolSettings(demanded=True), ToolSettings(strict=frozenset({"weather"}))
    assert accepted_texts(grammars, tool_call_grammar(TOOLS, required, call_format, True, None), texts) == [one, two]
    assert accepted_texts(grammars, tool_call_grammar(TOOLS, required, call_format, False, None), texts) == [one]
    assert accepted_texts(
        grammars,
        tool_call_grammar(TOOLS, ToolSettings(True, "time"), call_format, True, None),
        [one, in_call_tags(TIME_CALL)],
    ) == [in_call_tags(TIME_CALL)]
    free = accepted_texts(grammars, tool_call_grammar(TOOLS, strict, call_format, True, None), texts)
    assert free == [one, two, "Hi", f"Hi {one}", "a < b", f"{one} and so"]
    answer = json_grammar({"enum": ["yes"]}, "")
    assert accepted_texts(
        grammars, tool_call_grammar(TOOLS, ToolSettings(), call_format, True, answer), (*texts, '"yes"')
    ) == [one, two, wrong, '"yes"']


def test_bare_calls(grammars: GrammarFixture) -> None:
    """Calls without <tool_call> tags: required, then optional with free text or a JSON response."""
    texts, strict = (
        (VALID_CALL, INVALID_CALL, TIME_CALL, "Hi {", '{"name": "yes"}'),
        ToolSettings(strict=frozenset({"weather"})),
    )
    assert accepted_texts(
        grammars, tool_call_grammar(TOOLS, ToolSettings(True), JsonCallStyle(False), True, None), texts
    ) == [VALID_CALL, TIME_CALL]
    assert accepted_texts(grammars, tool_call_grammar(TOOLS, strict, JsonCallStyle(False), True, None), texts) == [
        VALID_CALL,
        TIME_CALL,
        "Hi {",
    ]
    answer = json_grammar({"type": "object", "properties": {"name": {"const": "yes"}}, "required": ["name"]}, "")
    assert accepted_texts(grammars, tool_call_grammar(TOOLS, strict, JsonCallStyle(False), True, answer), texts) == [
        VALID_CALL, TIME_CALL, '{"name": "yes"}'
    ]  # fmt: skip


def test_tools_fall_back_to_prompt_text() -> None:
    (system, user) = with_tools_in_prompt([{"role": "user", "content": "Hi"}], TOOLS)
    assert system["role"] == "system" and '"name": "weather"' in system["content"] and user["content"] == "Hi"
    (both,) = with_tools_in_prompt([{"role": "system", "content": "Be kind."}], TOOLS)
    assert both["content"].startswith("Be kind.\n\nAnswer with a call")


@pytest.mark.parametrize(
    ("grammar", "text"),
    [
        (json_grammar(WEATHER, ""), '{"city": "Oslo"}'),
        (regex_grammar(r"a/b+\/", ""), "a/bb/"),
        (choice_grammar(["yes", 'the "start"'], ""), 'the "start"'),
        (OutputGrammar(GrammarKind.LARK, 'start: "a" start? "start"', ""), "aastartstart"),
    ],
)
def test_models_may_think_first(grammars: GrammarFixture, grammar: OutputGrammar, text: str) -> None:
    """Reasoning may precede the constrained text. If the prompt has opened <think>, the model must close it."""
    variants = (text, f"<think>{{ a</think>\n\n{text}", f"hm </think>{text}", f"<think>{text}", f"</think>x{text}")
    assert accepted_texts(grammars, grammar, variants) == [text]
    assert accepted_texts(grammars, with_reasoning_prefix(grammar, begun=False), variants) == list(variants[:2])
    assert accepted_texts(grammars, with_reasoning_prefix(grammar, begun=True), variants) == list(variants[1:3])


class CharacterStream:
    """A stream whose tokens are letters."""

    def push(self, ids: Iterable[int]) -> str:
        return "".join(map(chr, ids))

    def finish(self) -> str:
        return ""


def test_model_schemas_drop_annotations_and_forbid_extra_properties() -> None:
    class City(BaseModel):
        """A place."""

        name: str
        title: int = 3

    found = json.loads(schema_text(schema_of(City), ""))
    assert found["properties"] == {"name": {"type": "string"}, "title": {"type": "integer"}}
    assert found["additionalProperties"] is False and found["required"] == ["name"]
    for schema in ({"properties": {"a": {}}, "additionalProperties": True}, {"allOf": [{"properties": {"a": {}}}, {}]}):
        assert "false" not in schema_text(schema, "").partition("x-guidance")[0], "extra properties stay allowed"
    with pytest.raises(UsageError, match="not int"):
        schema_of(7)
