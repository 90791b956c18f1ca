"""The exact prompts that normalization and adaptation give, and the refusals of the final check."""

import json

import pytest

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files.chat import ChatTemplate
from tests.support.templates import CALLS, RESTRICTED, TEXT, each, refuse

SYSTEM, USER, ANSWER = ({"role": role, "content": role[0].upper()} for role in ("system", "user", "assistant"))
REMINDER = "<user><system-reminder>\nS\n</system-reminder>"
HARMONY = "one call, text as reasoning"  # name of the test template that resembles gpt-oss's format


def tool_calls(*names, arguments=None, ids=True, **fields):
    calls = [{"id": name * ids, "function": {"name": name, "arguments": arguments or {}}} for name in names]
    return {"role": "assistant", "content": "", "tool_calls": calls, **fields}


def tool_result(name, key="tool_call_id"):
    return {"role": "tool", "content": name.upper(), key: name}


def render(template, messages=(USER,), tools=None, **variables):
    """Render a prompt. ``template`` is Jinja source, or the name of a test template with some restriction."""
    return ChatTemplate(RESTRICTED.get(template, template), {}, "m").render(messages, (), tools, variables)[0]


def render_schema(properties, template="walks schemas", **more):
    schema = {"type": "object", "properties": properties, **more}
    return render(template, tools=[{"type": "function", "function": {"name": "f", "parameters": schema}}])


@pytest.mark.parametrize(
    ("ids", "later", "expected"),
    [
        (True, [tool_result("g"), tool_result("f")], "<tool>F<tool>G"),
        (False, [tool_result("g", "name"), tool_result("f", "name")], "<tool>F<tool>G"),
        (True, [tool_result("g", "other"), tool_result("f")], "<tool>F<tool>G"),
        (True, [tool_result("g"), USER, tool_result("f")], "<tool>F<tool>G<user>U"),
        (True, [tool_result("g")], "<tool>[no result]<tool>G"),
        (True, [tool_result("x"), tool_result("f")], "<tool>F<tool>[no result]<tool>X"),
    ],
)
def test_results_take_the_positions_of_their_calls(ids, later, expected):
    assert render("none", [tool_calls("f", "g", ids=ids), *later]) == "<assistant><call>f{}<call>g{}" + expected


@pytest.mark.parametrize(
    ("template", "messages", "expected"),
    [
        ("none", [SYSTEM, SYSTEM, USER, USER, SYSTEM], "<system>S<system>S<user>U<user>U<system>S"),
        (HARMONY, [SYSTEM, {"role": "developer", "content": "D"}, USER], "<system>S\n\nD<user>U"),
        (HARMONY, [SYSTEM, USER, SYSTEM], "<system>S<user>U" + REMINDER),
        ("one system message", [SYSTEM, USER, SYSTEM], "<system>S<user>U" + REMINDER),
        ("needs a question", [SYSTEM], "<user>S"),
        (HARMONY, [SYSTEM, tool_calls("f", "g", content="A", reasoning="R"), tool_result("f"), tool_result("g")],
         "<system>SR\n\nA<call>f{}<tool>F<call>g{}<tool>G"),
        ("alternates", [SYSTEM, USER, tool_calls("f"), tool_result("f"), USER],
         "<system>S<user>U<assistant><call>f{}<tool>F<assistant>...<user>U"),
        ("alternates", [USER, {**ANSWER, "content": ""}, USER], "<user>U\n\nU"),
        ("short ids, system last", [SYSTEM, USER, tool_calls("f"), tool_result("f")], "<user>S\n\nU<call>f{}<tool>F"),
        ("none", [tool_calls("f", arguments="{a")], '<assistant><call>f"{a"'),
        ("object arguments", [tool_calls("f", arguments="{a")], "<assistant><call>f[('arguments', '{a')]"),
        ("no system, no tools", [SYSTEM, USER, tool_calls("f"), tool_result("f")],
         '<user>S\n\nU<assistant><tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>'
         "<user><tool_response>\nF\n</tool_response>"),
        (each(refuse("m.role == 'tool' and not m.name") + TEXT + CALLS), [USER, tool_result("x")],
         "<user>U<user><tool_response>\nX\n</tool_response>"),
    ],
)  # fmt: skip
def test_only_what_the_template_lacks_is_rewritten(template, messages, expected):
    assert render(template, messages) == expected


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        (each(TEXT).replace("messages", "messages[-9:]"), "leaves out the user message 'U'"),
        (each(TEXT).replace("messages", "messages | reverse"), "moves the assistant message 'A'"),
    ],
)
def test_a_loss_that_no_adapter_prevents_is_refused(template, reason):
    with pytest.raises(UnsupportedModel, match=reason):
        render(template, [USER, ANSWER] * 5)


def test_the_nearest_reasoning_effort_is_used():
    template = refuse("reasoning_effort | default('low') not in ('low', 'medium', 'xhigh')")
    template += "{{ reasoning_effort }}" + each(TEXT)
    for requested, used in {"minimal": "low", "medium": "medium", "high": "xhigh", "max": "xhigh"}.items():
        assert render(template, reasoning_effort=requested) == f"{used}<user>U"
    with pytest.raises(UnsupportedModel, match="refused"):
        render(template, reasoning_effort="hihg")


def test_references_and_optional_values_are_resolved_only_where_needed():
    speed = {"anyOf": [{"type": "string", "enum": ["express", "slow"]}, {"type": "null"}]}
    properties = {"to": {"$ref": "#/$defs/Address"}, "speed": speed}
    more = {"$defs": {"Address": {"type": "object", "properties": {"postcode": {"type": "string"}}}}}
    expected = "f (type object  to(type object  postcode(type string )) speed(type string express|slow))<user>U"
    assert render_schema(properties, **more) == expected
    assert json.dumps(properties) in render_schema(properties, "none", **more)


@pytest.mark.parametrize(
    ("properties", "note"),
    [
        ({"n": {"type": "integer", "enum": [1, 2], "default": 1}}, '"enum": [1, 2], "default": 1'),
        ({"n": {"type": "integer", "minimum": 5}, "s": {}}, '{"properties": {"n": {"minimum": 5}}}'),
        ({"type": {"type": "string"}, "s": {}}, '{"properties": {"type": {"type": "string"}}}'),
        ({"next": {"$ref": "#"}}, '{"next": {"$ref": "#"}}'),
    ],
)
def test_dropped_schema_keywords_move_to_the_description(properties, note):
    assert note in render_schema(properties)


def test_a_template_that_needs_the_value_type_of_an_object_gets_the_tool():
    assert "postcode" in render_schema({"to": {"type": "object", "properties": {"postcode": {}}}}, "needs value types")


def test_references_do_not_expand_exponentially():
    levels = {f"d{n}": {"properties": {key: {"$ref": f"#/$defs/d{n + 1}"} for key in "ab"}} for n in range(40)}
    prompt = render_schema({"a": {"$ref": "#/$defs/d0"}}, **{"$defs": levels | {"d40": {"enum": ["leaf"]}}})
    assert "leaf" in prompt and len(prompt) < 20 * len(str(levels))
