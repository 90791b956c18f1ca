"""Tool definitions in requests, and tool calls in model output."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reference_nodes.http.base.errors import ApiError
from reference_nodes.http.completion.request import read_chat
from reference_nodes.node import open_node
from reference_nodes.text.parsing import CALLS, THINK, THOUGHTS, Call, Calls, Reader
from reference_nodes.text.request import Tool
from tests.http.servers import STANDALONE_ROLES, client_of, start_http
from tests.nodes.text.spans import split_reasoning
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.scripted_model import write_scripted_model

HELLO = {"role": "user", "content": "hello"}
WEATHER: Any = {"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}
CALL_JSON = '{"name": "weather", "arguments": {"city": "Oslo"}}'
OSLO = Call("weather", '{"city": "Oslo"}')


def parse_output(*chunks: str) -> tuple[str, list[Call]]:
    reader = CallReader([WEATHER])
    return "".join([*map(reader.push, chunks), reader.finish()]), reader.calls


@pytest.mark.parametrize(
    ("answer", "text", "calls"),
    [
        (f"<tool_call>\n{CALL_JSON}\n</tool_call>", "", [OSLO]),
        (f"I look.\n<tool_call>{CALL_JSON}</tool_call>\n<tool_call>{CALL_JSON}</tool_call>", "I look.\n", [OSLO, OSLO]),
        (f"I look. <tool_call>{CALL_JSON}", "I look. ", [OSLO]),
        (f"\n{CALL_JSON} ", "", [OSLO]),
        (f"[{CALL_JSON}, {CALL_JSON}]", "", [OSLO, OSLO]),
        ('{"name": "weather", "parameters": {"city": "Oslo"}}', "", [OSLO]),
        ('{"name": "rocket", "arguments": {}}', '{"name": "rocket", "arguments": {}}', []),
        ('{"name": ["weather"]}', '{"name": ["weather"]}', []),
        ("<tool_call>no JSON</tool_call>", "<tool_call>no JSON</tool_call>", []),
        ('{"a": 1} is an object', '{"a": 1} is an object', []),
        ("a < b, <tool", "a < b, <tool", []),
        ("", "", []),
    ],
)
def test_tool_calls_are_separated_from_text(answer: str, text: str, calls: list[Call]) -> None:
    assert parse_output(answer) == (text, calls)
    assert parse_output(*answer) == (text, calls)


def test_a_client_that_takes_one_call_gets_the_first() -> None:
    for answer in (
        f"<tool_call>{CALL_JSON}</tool_call>" * 2,
        f"[{CALL_JSON}, {CALL_JSON}]",
        f"<tool_call>{CALL_JSON}</tool_call>" * 2 + ".",
    ):
        reader = CallReader([WEATHER], one=True)
        assert reader.push(answer) + reader.finish() in ("", ".") and reader.calls == [OSLO]
    body = {"messages": [HELLO], "tools": [WEATHER]}
    assert read_chat(body | {"parallel_tool_calls": False}).one_call and not read_chat(body).one_call


FRAGMENTS = st.sampled_from(["<tool_call>", "</tool_call>", CALL_JSON, "\n", "{", "[", "]", "text ", "<", "é"])


@settings(deadline=None, max_examples=80)
@given(st.lists(FRAGMENTS, max_size=7), st.data())
def test_parsing_is_independent_of_chunking(parts: list[str], data: st.DataObject) -> None:
    text = "".join(parts)
    split_points = sorted(data.draw(st.lists(st.integers(0, len(text)), max_size=5)))
    assert parse_output(*(text[a:b] for a, b in zip([0, *split_points], [*split_points, len(text)]))) == parse_output(
        text
    )


@settings(deadline=None, max_examples=60)
@given(st.text(max_size=40))
def test_text_without_a_call_is_left_as_it_is(text: str) -> None:
    assert parse_output(*text) == (text, [])


def test_a_conversation_with_tools_is_read_as_templates_want_it() -> None:
    called = {"id": "1", "type": "function", "function": {"name": "weather", "arguments": '{"city": "Oslo"}'}}
    found = read_chat(
        {
            "messages": [
                HELLO,
                {"role": "assistant", "content": None, "tool_calls": [called]},
                {"role": "tool", "tool_call_id": "1", "content": "rain"},
            ],
            "tools": [WEATHER],
            "tool_choice": "auto",
        }
    )
    assert found.messages[1]["tool_calls"][0]["function"] == {"name": "weather", "arguments": {"city": "Oslo"}}
    assert found.messages[2] == {"role": "tool", "tool_call_id": "1", "name": "weather", "content": "rain"}
    assert [tool["function"]["name"] for tool in found.tools] == ["weather"]
    assert read_chat({"messages": [HELLO], "tools": [WEATHER], "tool_choice": "none"}).tools == ()


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"tools": "weather"}, "tools"),
        ({"tools": [{"type": "function", "function": {"name": " "}}]}, "tools[0].function.name"),
        ({"tools": [WEATHER], "tool_choice": "sometimes"}, "tool_choice"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"tools": [WEATHER], "tool_choice": {"type": "function", "function": {"name": "time"}}}, "tool_choice"),
        ({"messages": [{"role": "assistant", "tool_calls": "f()"}]}, "messages[0].tool_calls"),
    ],
)
def test_a_refusal_names_the_field(fields: dict[str, Any], param: str) -> None:
    with pytest.raises(ApiError) as caught:
        read_chat({"messages": [HELLO], **fields})
    assert caught.value.param == param and json.dumps(caught.value.document)


@in_trio
async def test_a_model_calls_a_tool(tmp_path: Path) -> None:
    pieces = [
        "I ",
        "look",
        " now.",
        "<tool_call>",
        '{"name": "weather", ',
        '"arguments": {"city": "Oslo"}}',
        "</tool_call>",
    ]
    model = write_scripted_model(tmp_path / "parrot", pieces)
    without_tools = "{% for message in messages %}{{ message.content + '\n' }}{% endfor %}"
    plain = write_scripted_model(tmp_path / "plain", ["Grüße, ", "日本", "!!"], without_tools)
    testbed = LiveCluster.create(tmp_path / "testbed")
    for target in (model, plain):
        async with (
            open_node(testbed.config(*STANDALONE_ROLES, target=str(target))) as node,
            client_of(await start_http(node)) as client,
        ):
            ask: Any = partial(client.chat.completions.create, model=target.name, messages=[HELLO], temperature=0)
            if target is plain:
                assert (await ask()).choices[0].message.content == "Grüße, 日本!!"
                assert (await ask(stop="ße, 日")).choices[0].message.content == "Grü"
                answer = await client.chat.completions.with_raw_response.create(
                    model=target.name, messages=[HELLO], temperature=0, tools=[WEATHER]
                )
                assert answer.parse().choices[0].message.content == "Grüße, 日本!!"
                assert "dsdp-ignored" not in answer.headers
                assert answer.parse().usage.prompt_tokens > (await ask()).usage.prompt_tokens + len("weather")
                continue
            choice = (await ask(tools=[WEATHER])).choices[0]
            assert (choice.message.content, choice.finish_reason) == ("I look now.", "tool_calls")
            (call,) = choice.message.tool_calls
            assert (call.function.name, json.loads(call.function.arguments)) == ("weather", {"city": "Oslo"})
            # Without tools in the request, the same output is returned as content.
            assert (await ask()).choices[0].message.content == "".join(pieces)
            chunks = [chunk.choices[0] async for chunk in await ask(tools=[WEATHER], stream=True)]
            assert "".join(chunk.delta.content or "" for chunk in chunks) == "I look now."
            first, *rest = (call.function for chunk in chunks for call in chunk.delta.tool_calls or ())
            assert (first.name, "".join(each.arguments for each in rest)) == ("weather", OSLO.arguments)
            assert chunks[-1].finish_reason == "tool_calls"


class CallReader:
    """Incrementally extracts tool calls from an unknown model's output into :attr:`calls`, and returns the rest.

    :param one: accept only the first call.
    """

    def __init__(self, tools: Sequence[Tool], one: bool = False) -> None:
        # Some model families use one message format for both calls and reasoning, so they are parsed together.
        self._reader = Reader([form for form in THOUGHTS if form != THINK], False, CALLS, tools, one=one)
        self._calls = Calls()

    @property
    def calls(self) -> list[Call]:
        """The tool calls parsed so far."""
        return self._calls.all()

    def sort(self, text: str, last: bool = False) -> tuple[str, str]:
        """Consume a chunk and return the (reasoning, text) classified so far. ``last`` marks the final chunk."""
        spans = [*self._reader.push(text), *(self._reader.finish() if last else ())]
        for span in spans:
            self._calls.add(span.kind, span.text)
        return split_reasoning(spans)

    def push(self, text: str) -> str:
        """Consume a chunk and return the text that is certainly not part of a call; may be empty."""
        return "".join(self.sort(text))

    def finish(self) -> str:
        """Return the held-back text that is not part of a call, at the end of the response."""
        return "".join(self.sort("", last=True))
