"""Parsing irregular tool calls and reasoning: model mistakes, markers inside values, and truncated output."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reference_nodes.text.parsing import CALLS, THOUGHTS, Call, Calls, Kind, Reader, cursor
from tests.nodes.text.spans import split_reasoning

PROPERTIES = {
    "s": {"type": "string"}, "n": {"type": "integer"}, "list": {"type": "array"}, "any": {},
    "maybe": {"anyOf": [{"$ref": "#/$defs/word"}, {"type": "null"}]},
}  # fmt: skip
SCHEMA = {"properties": PROPERTIES, "$defs": {"word": {"type": "string"}}}
TOOLS = [{"function": {"name": "f", "parameters": SCHEMA}}, {"function": {"name": "a:b"}}]


def parse(*chunks: str, cut: bool = False, **options: Any) -> tuple[str, str, list[Call]]:
    """Parse chunks with all known formats, and return (reasoning, content, tool calls)."""
    reader, calls = Reader(THOUGHTS, False, CALLS, TOOLS, **options), Calls()
    spans = [*(span for chunk in chunks for span in reader.push(chunk)), *reader.finish(cut)]
    for kind, text, at in spans:
        calls.add(kind, text)
        assert kind not in (Kind.TEXT, Kind.THOUGHT) or "".join(chunks).startswith(text, at)
    return *split_reasoning(spans), calls.all()


def xml(**values: str) -> str:
    pairs = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in values.items())
    return f"<tool_call>\n<function=f>\n{pairs}</function>\n</tool_call>"


def hermes(arguments: str) -> str:
    return f'<tool_call>{{"name": "f", "arguments": {arguments}}}</tool_call>'


@pytest.mark.parametrize(
    ("output", "arguments"),
    [
        # Only the schema distinguishes a number from a string.
        (xml(s="2", n="2", any="2", other="true"), '{"s": "2", "n": 2, "any": 2, "other": true}'),
        (xml(s='{"a": 1}', list="['a', None,]", any="[1] of 2"),
         r'{"s": "{\"a\": 1}", "list": ["a", null], "any": "[1] of 2"}'),
        (xml(n="two", maybe="None"), '{"n": "two", "maybe": null}'),
        (xml(n="1e999", maybe="None at all", any="NaN"), '{"n": 1e999, "maybe": "None at all", "any": "NaN"}'),
        (xml(s="\n  indented\n"), r'{"s": "\n  indented\n"}'),
        (xml(s=""), '{"s": ""}'),
        # Markers inside values.
        (xml(s="a </parameter> b\n</tool_call>"), r'{"s": "a </parameter> b\n</tool_call>"}'),
        (hermes('{"s": "</tool_call>"}'), '{"s": "</tool_call>"}'),
        ("<|tool_call_start|>[f(s='print('a')', n=1)]<|tool_call_end|>", """{"s": "print('a')", "n": 1}"""),
        ("<|tool_call_start|>[f(s='it\\'s\\x41\\d', list=(1, True))]",
         r"""{"s": "it's\u0041\\d", "list": [1, true]}"""),
        ('<|tool_call>call:f{first name:<|"|>a"\\<|"|>,1:None}<tool_call|>', r'{"first name":"a\"\\","1":null}'),
        # Unambiguous mistakes.
        (hermes('{"s": "a\nb"}'), r'{"s": "a\nb"}'),
        (hermes(json.dumps('{"n": 1}')), '{"n": 1}'),
        ('<tool_call>{"arguments": {"n": 1}, "id": "7", "name": "f"}</tool_call>', '{"n": 1}'),
        ('<tool_call>{"name": "f", "arguments": {"n": 1}\n</tool_call>', '{"n": 1}'),
        ('<tool_call>{"name": "f"}</tool_call>', "{}"),
        ("<tool_call><function=f><parameter=s>a</parameter></function>", '{"s": "a"}'),
        ("<tool_call>f\n<arg_key>n</arg_key> <arg_value>1</arg_value>", '{"n": 1}'),
        # The model's actual format, which differs from its template's.
        ('<|channel|>commentary to=functions.f <|constrain|>json<|message|>{"n": 1}', '{"n": 1}'),
        ('[TOOL_CALLS] [{"name": "f", "arguments": {}}]', "{}"),
    ],
)  # fmt: skip
def test_arguments(output: str, arguments: str) -> None:
    assert parse(output) == parse(*output) == ("", "", [Call("f", arguments)])


def test_several_calls() -> None:
    one = '{"name": "f", "parameters": {}}'
    for output in (f"{one}; {one}", f"[{one}, {one}]", f"<tool_call>[{one}, {one}]</tool_call>", xml() + xml()):
        assert parse(*output) == ("", "", [Call("f", "{}")] * 2)
        assert parse(*output, one=True) == ("", "", [Call("f", "{}")])
    kimi = "<|tool_calls_section_begin|><|tool_call_begin|>functions.a:b:0<|tool_call_argument_begin|>{}"
    assert parse(kimi)[2] == [Call("a:b", "{}")]


@pytest.mark.parametrize(
    "output",
    [
        "Write <tool_call>f is for calls.", xml().replace("=f", "=g"), '{"name": "f", "age": 3}', "[1] f(x)", "f to=x",
        "So: to=functions.f<|message|>{}", "Yes. <think>", "<tool_call>",
    ],
)  # fmt: skip
def test_call_lookalikes_stay_text(output: str) -> None:
    assert parse(*output) == ("", output, [])


def test_non_call_json_is_not_buffered() -> None:
    for begun in ('{"title": "A long', '{"name": "Ann", "sto', "[1, 2"):
        assert split_reasoning(Reader((), False, CALLS, TOOLS).push(begun)) == ("", begun)


@pytest.mark.parametrize("call", [xml(s="ab", n="12"), hermes('{"n": 12}'), "<|tool_call_start|>[f(n=12, s='a')]"])
def test_a_cut_call_is_never_text_and_never_lacks_an_argument(call: str) -> None:
    (whole,) = parse(call)[2]
    for length in range(call.index(">") + 2, len(call)):
        _, text, calls = parse("So. " + call[:length], cut=True)
        assert text == "So. ", length
        assert calls in ([], [whole]) or (calls[0].cut and not calls[0].arguments.endswith("}")), length


def test_truncated_call_is_invalid_json() -> None:
    (call,) = parse(xml(n="1").replace("</function>", "<parameter s>a</parameter>"))[2]
    assert not call.cut
    with pytest.raises(json.JSONDecodeError):
        json.loads(call.arguments)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("one\n</parameter>", "one"), ("a.txt\n</parameter>", "a.txt"), ("</function>\n", ""), ("<tool_call>\n", ""),
        ("\n</parameter>\n</function>", ""), ("</parameter>", "</param"), ("</function>", "</func"),
        ("</parameter>", "</parameter>\n</parameter>"), ("<tool_call>", "<tool_call>\n<tool_call>"),
        ("</function>", "<parameter=s>\na.txt\n</parameter>\n</function>"),
    ],
)  # fmt: skip
def test_a_call_with_a_damaged_tag_is_recovered(old: str, new: str) -> None:
    first, second = xml(s="a.txt", any="one"), xml(s="b.txt", any="two")
    for rest in ("", "\n" + second, "\nDone."):
        assert parse(*f"So.\n{first.replace(old, new)}{rest}") == parse(f"So.\n{first}{rest}")


@pytest.mark.parametrize(
    "value", ["<parameter>\n1\n</parameter>\n<b>", "</function>\n</tool_call>\nx", "a <", "x <parameter=s>"]
)
def test_tags_within_an_intact_value_stay(value: str) -> None:
    assert parse(*xml(s=value)) == ("", "", [Call("f", json.dumps({"s": value}))])


def test_under_a_grammar_nothing_is_recovered() -> None:
    value = "a\n<parameter=n>\n1"
    assert parse(xml(s=value), lenient=False)[2] == [Call("f", json.dumps({"s": value}))]


@pytest.mark.parametrize("output", [xml(s="a", n="b").replace("=n", "=s"), hermes('{"s": a b}')])
def test_a_malformed_call_is_text_unless_it_is_streamed(output: str) -> None:
    assert parse(*output, streamed=()) == ("", output, [])
    with pytest.raises(json.JSONDecodeError):
        json.loads(parse(output)[2][0].arguments)


def test_call_counts_only_at_the_end_of_unclosed_reasoning() -> None:
    call, delivered = xml(n="1"), [Call("f", '{"n": 1}')]
    assert parse(*f"<think>Hm.{call}\n") == ("Hm.", "", delivered)
    assert parse(*f"<think>{xml(n='2')} No.{call}") == (f"{xml(n='2')} No.", "", delivered)
    assert parse(*f"<think>Hm.{call}</think>Yes.") == (f"Hm.{call}", "Yes.", [])
    assert parse(*f"<think>Hm.{call} Or") == (f"Hm.{call} Or", "", [])
    assert parse(*f"<think>Hm.{call}", cut=True) == (f"Hm.{call}", "", [])


@pytest.mark.parametrize("properties", [{"s": {}}, {"s": {}, "n": {}}, {}])
def test_an_undeclared_argument_is_never_merged_into_a_value(properties: dict[str, Any]) -> None:
    tools = [{"function": {"name": "f", "parameters": {"properties": properties}}}]
    for tag in ("</parameter>\n", "<parameter=z>\n"):
        output = xml(s="a", z="b").replace(tag, "", 1)
        reader = Reader((), False, CALLS, tools, streamed=())
        spans = [*reader.push(output), *reader.finish()]
        recovered = not properties and tag.startswith("</")
        assert "".join(span.text for span in spans) == ('f{"s": "a", "z": "b"}' if recovered else output)


def test_lone_end_tag_closes_reasoning_unless_quoted() -> None:
    def unopened(text: str) -> tuple[str, str, int]:
        reader = Reader(THOUGHTS[-1:], False, CALLS, TOOLS, streamed=(), expect_thought=True)
        spans = [*(span for letter in text for span in reader.push(letter)), *reader.finish()]
        return *split_reasoning(spans), sum(span.kind is Kind.CALL for span in spans)

    assert unopened("Hm.</think>\n\nYes.") == ("Hm.", "Yes.", 0)
    assert unopened(f"Hm.{xml(n='1')}</think>No.") == (f"Hm.{xml(n='1')}", "No.", 0)
    assert unopened(f"So.{xml(s='a</think>b')}") == ("", "So.", 1)
    for text in ("Yes.", "Use <think> and </think>.", "It ends with `</think>`."):
        assert unopened(text) == ("", text, 0)


def test_harmony_headers_do_not_leak() -> None:
    reasoning, final = "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant", "<|channel|>final<|message|>Yes."
    for stray in ("<|channel|>commentary to=assistant", "<|channel|>commentary"):
        assert parse(*stray + reasoning + final) == parse(*reasoning + stray + final) == ("Hm.", "Yes.", [])
    for tag in ("<|channel|>", "<|message|>", "<|end|>", "<|start|>"):
        assert parse(*(reasoning + final).replace(tag, "")) == ("Hm.", "Yes.", []), tag
    call = "<|channel|>commentary to=functions.f <|constrain|>JSON<|message|>{}"
    assert parse(*reasoning + call) == ("Hm.", "", [Call("f", "{}")])


MARKS = sorted(
    {*(mark for form in CALLS for mark in form.delimiters()), *(each.begin for each in THOUGHTS), "</think>"}
)
PARTS = st.sampled_from([*MARKS, *"f{}[](),:=\"'\\\n 1s", '<|"|>', '{"name": "f", "arguments": {', xml(s="a")[:-30]])


@pytest.mark.usual("50")
@pytest.mark.parametrize("examples", [50, 150])
def test_parsing_is_independent_of_chunking(examples: int) -> None:
    @settings(deadline=None, max_examples=examples)
    @given(st.lists(PARTS, max_size=14), st.booleans(), st.booleans(), st.booleans())
    def check(parts: list[str], cut: bool, atomic: bool, expect: bool) -> None:
        text = "".join(parts)
        options = {"cut": cut, "streamed": () if atomic else None, "expect_thought": expect}
        assert parse(text, **options) == parse(*text, **options) == parse(*parts, **options)

    check()


@pytest.mark.parametrize(
    "unit",
    ['<tool_call>{"id": "', "<tool_call>", "[", " ", "</parameter> ", "'", "<tool_call>f  ",
     "</function>", "</function>x", "<parameter=z>", "<thin<|end|>"],
)  # fmt: skip
@pytest.mark.parametrize("before", ["", xml(s="a")[:40], "<|tool_call_start|>[f(s='"])
def test_work_is_linear(monkeypatch: pytest.MonkeyPatch, before: str, unit: str) -> None:
    """A client can use a grammar to force any output cheaply."""
    passed, real = [0], cursor.Cursor._pass

    def counting(self: cursor.Cursor, end: int, sink: Any) -> None:
        passed[0] += 1 + end - self.at
        real(self, end, sink)

    monkeypatch.setattr(cursor.Cursor, "_pass", counting)
    parse(before, *[unit] * 20)
    short, passed[0] = passed[0], 0
    parse(before, *[unit] * 200)
    assert passed[0] <= 12 * short
