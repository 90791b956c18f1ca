"""The OpenAI Responses API, tested with the official client and with the fields that Codex uses."""

from __future__ import annotations

import http.client
import json
from collections.abc import Iterator
from typing import Any

import openai
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from openai.types.responses.response_create_params import ResponseCreateParamsBase

from reference_nodes.http import HttpSide
from reference_nodes.http.apis.openai_responses import Responses
from reference_nodes.http.base.errors import ApiError
from tests.support.http_node import CONTEXT_LENGTH, JSON, PIECES, http_server, write_tool_model

CITY = {"type": "object", "properties": {"city": {"type": "string"}}}
WEATHER: Any = {"type": "function", "name": "weather", "description": "of a city", "parameters": CITY}
REQUEST: Any = {"model": "parrot", "input": "hello", "temperature": 0}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpSide]:
    """A server whose mock model, "parrot", always responds with the tokens in ``PIECES``."""
    home = tmp_path_factory.mktemp("responses")
    with http_server(home / "testbed", str(write_tool_model(home / "parrot", PIECES))) as running:
        yield running


@pytest.fixture(scope="module")
def client(server: HttpSide) -> Iterator[openai.OpenAI]:
    with openai.OpenAI(base_url=server.api, api_key="none", max_retries=0, timeout=60) as client:
        yield client


def test_non_streaming_response(client: openai.OpenAI) -> None:
    answer = client.responses.create(**REQUEST, instructions="Be brief.", metadata={"a": "b"})
    assert answer.output_text == "".join(PIECES) and [item.type for item in answer.output] == ["message"]
    assert (answer.status, answer.model, answer.instructions) == ("completed", "parrot", "Be brief.")
    assert answer.usage is not None and answer.usage.output_tokens == len(PIECES) + 1
    assert answer.usage.total_tokens == answer.usage.input_tokens + len(PIECES) + 1
    cut = client.responses.create(**REQUEST, max_output_tokens=2)
    assert (cut.status, cut.output_text) == ("incomplete", "I look")
    assert cut.incomplete_details is not None and cut.incomplete_details.reason == "max_output_tokens"


def test_tool_call_round_trip(client: openai.OpenAI) -> None:
    answer = client.responses.create(**REQUEST, tools=[WEATHER])
    reply, call = answer.output
    assert answer.output_text == "I look now." and reply.type == "message"
    assert call.type == "function_call" and (call.name, json.loads(call.arguments)) == ("weather", {"city": "Oslo"})
    result = {"type": "function_call_output", "call_id": call.call_id, "output": "rain"}
    history: Any = [{"role": "user", "content": "hello"}, *answer.output, result]
    assert client.responses.create(**REQUEST | {"input": history}, tools=[WEATHER]).output_text == "I look now."


def test_functions_of_a_namespace_keep_it(client: openai.OpenAI) -> None:
    """Codex sends its MCP tools this way. The mock model omits the namespace, so its call has none."""
    space: Any = {"type": "namespace", "name": "sky", "description": "", "tools": [WEATHER]}
    call: Any = client.responses.create(**REQUEST, tools=[space]).output[-1]
    assert (call.namespace, call.name) == (None, "weather")


def test_streaming_response(client: openai.OpenAI) -> None:
    with client.responses.stream(**REQUEST, tools=[WEATHER]) as stream:
        events = list(stream)
        answer = stream.get_final_response()
    assert answer.output_text == "I look now." and answer.output[1].type == "function_call"
    assert json.loads(answer.output[1].arguments) == {"city": "Oslo"}
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert [event.type for event in events if "delta" not in event.type] == [
        "response.created", "response.in_progress",
        "response.output_item.added", "response.content_part.added",
        "response.output_text.done", "response.content_part.done", "response.output_item.done",
        "response.output_item.added", "response.function_call_arguments.done", "response.output_item.done",
        "response.completed",
    ]  # fmt: skip
    *_, last = client.responses.create(**REQUEST, max_output_tokens=2, stream=True)
    assert last.type == "response.incomplete" and last.response.output_text == "I look"


def test_refusals(client: openai.OpenAI) -> None:
    long = "the é" * 9999
    with pytest.raises(openai.BadRequestError, match=f"holds {CONTEXT_LENGTH}") as found:
        client.responses.create(**REQUEST | {"input": long})
    assert (found.value.param, found.value.code) == ("input", "context_length_exceeded")
    with pytest.raises(openai.NotFoundError, match="Available models: 'parrot'"):
        client.responses.create(**REQUEST | {"model": "gpt-5"})
    # When streaming, only `response.failed` makes Codex shorten the conversation.
    with pytest.raises(openai.APIError, match=f"holds {CONTEXT_LENGTH}"):
        list(client.responses.create(**REQUEST | {"input": long}, stream=True))


def test_codex_gets_context_overflow_in_the_stream(server: HttpSide) -> None:
    connection = http.client.HTTPConnection(server.address.removeprefix("http://"), timeout=60)
    connection.request("POST", "/v1/responses", json.dumps({"input": "the é" * 9999, "stream": True}))
    *_, last, end = connection.getresponse().read().decode().split("\n\n")
    name, data = last.split("\n")
    found = json.loads(data.removeprefix("data: "))
    assert (name, end) == ("event: response.failed", "") and found["response"]["status"] == "failed"
    assert found["response"]["error"]["code"] == "context_length_exceeded"


# ---------------------------------------------------------------- from body to request


def read(**fields: Any) -> Any:
    return Responses().read({"input": "hello", **fields})


def test_a_conversation_of_codex() -> None:
    history = [
        {"type": "message", "role": "developer", "content": [{"type": "input_text", "text": "a"}]},
        {"type": "message", "role": "user", "content": [{"type": "input_text", "text": "b"}]},
        {"type": "reasoning", "summary": [], "encrypted_content": "x"},
        {"type": "message", "role": "assistant", "content": [{"type": "output_text", "text": "c"}]},
        {"type": "function_call", "name": "shell", "arguments": '{"command": ["ls"]}', "call_id": "1"},
        {"type": "function_call", "namespace": "sky", "name": "weather", "arguments": "{}", "call_id": "2"},
        {"type": "function_call_output", "call_id": "1", "output": "files"},
        {"type": "function_call_output", "call_id": "2",
         "output": [{"type": "input_text", "text": "rain"}, {"type": "input_image"}]},
        {"type": "custom_tool_call", "name": "apply_patch", "input": "*** Begin", "call_id": "3"},
        {"type": "custom_tool_call_output", "call_id": "3", "output": "done"},
        {"type": "web_search_call", "id": "ws"},
    ]  # fmt: skip
    found = read(
        input=history,
        instructions="You are Codex.",
        tools=[
            WEATHER | {"strict": False},
            {"type": "namespace", "name": "sky", "tools": [WEATHER]},
            {"type": "custom", "name": "apply_patch", "format": {"type": "grammar"}},
            {"type": "web_search"},
        ],
        tool_choice="auto", parallel_tool_calls=False, reasoning={"effort": "medium", "summary": "auto"}, store=False,
        stream=True, include=["reasoning.encrypted_content"], prompt_cache_key="x", text={"verbosity": "low"},
        client_metadata={"x": "y"}, max_output_tokens=7,
    )  # fmt: skip
    assert [(message["role"], message["content"]) for message in found.messages] == [
        ("system", "You are Codex.\na"), ("user", "b"), ("assistant", "c"),
        ("tool", "files"), ("tool", "rain\n[input_image]"), ("assistant", ""), ("tool", "done"),
    ]  # fmt: skip
    calls = [call["function"] for message in found.messages for call in message.get("tool_calls", ())]
    assert calls == [
        {"name": "shell", "arguments": {"command": ["ls"]}},
        {"name": "sky.weather", "arguments": {}},
        {"name": "apply_patch", "arguments": {"input": "*** Begin"}},
    ]
    assert found.messages[4]["name"] == "sky.weather"
    assert [tool["function"]["name"] for tool in found.tools] == ["weather", "sky.weather", "apply_patch"]
    assert (found.max_tokens, found.one_call, found.variables["reasoning_effort"]) == (7, True, "medium")
    assert found.ignored == (
        "input[7]:input_image", "include:reasoning.encrypted_content", "text.verbosity", "input[2].encrypted_content",
        "input[10]:web_search_call", "tools[2].format.type", "tools[3]:web_search", "reasoning.summary",
    )  # fmt: skip


def test_only_allowed_tools_are_shown() -> None:
    tools = [WEATHER, WEATHER | {"name": "rocket"}]
    allowed = {"type": "allowed_tools", "mode": "auto", "tools": [{"type": "function", "name": "rocket"}]}
    assert [tool["function"]["name"] for tool in read(tools=tools, tool_choice=allowed).tools] == ["rocket"]


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"input": None}, "input"),
        ({"input": []}, "input"),
        ({"input": 5}, "input"),
        ({"input": ["x"]}, "input[0]"),
        ({"instructions": "x", "input": [{"role": "user", "content": 5}]}, "input[0].content"),
        ({"input": [{"role": "user", "content": [{"type": "input_file"}]}]}, "input[0].content[0].type"),
        ({"input": [{"type": "item_reference", "id": "msg_1"}]}, "input[0]"),
        ({"input": [{"type": "function_call_output", "output": 5}]}, "input[0].output"),
        ({"instructions": 5}, "instructions"),
        ({"max_output_tokens": 0}, "max_output_tokens"),
        ({"tools": [{"type": "web_search"}, WEATHER | {"name": " "}]}, "tools[1].name"),
        ({"previous_response_id": "resp_1"}, "previous_response_id"),
        ({"conversation": "conv_1"}, "conversation"),
        ({"background": True}, "background"),
        ({"prompt": {"id": "pmpt_1"}}, "prompt"),
        ({"messages": []}, "messages"),
        ({"max_completion_tokens": 6, "max_output_tokens": 5}, "max_completion_tokens"),
        ({"top_logprobs": 50}, "top_logprobs"),
    ],
)
def test_a_refusal_names_the_field_as_it_was_written(fields: dict[str, Any], param: str) -> None:
    with pytest.raises(ApiError) as found:
        read(**fields)
    assert found.value.param == param and f"`{param}`" in found.value.text


def test_all_client_fields_are_recognized() -> None:
    samples = {"max_output_tokens": 5, "max_tool_calls": 5, "temperature": 1, "top_p": 1, "top_logprobs": 0}
    objects = ("text", "reasoning", "stream_options")
    lists, switches = (
        ("tools", "include", "context_management"),
        ("store", "background", "parallel_tool_calls", "stream"),
    )
    stored = ("previous_response_id", "conversation", "prompt")
    for name in set(ResponseCreateParamsBase.__annotations__) - set(stored):
        usual: Any = {} if name in objects else [] if name in lists else False if name in switches else "auto"
        assert set(read(**{name: samples.get(name, usual)}).ignored) <= {name}


KINDS = ("message", "function_call", "function_call_output", "custom_tool_call", "reasoning", "item_reference")
KEYS = ("content", "call_id", "name", "arguments", "output", "namespace")
ITEM: Any = st.fixed_dictionaries(
    {},
    optional={
        "type": st.sampled_from(KINDS),
        "role": st.sampled_from(["user", "assistant"]),
        **dict.fromkeys(KEYS, JSON),
    },
)
BODY = st.fixed_dictionaries(
    {"input": st.lists(ITEM, max_size=4) | JSON},
    optional=dict.fromkeys(("instructions", "tools", "tool_choice", "text", "reasoning", "max_output_tokens"), JSON),
)


@settings(deadline=None, max_examples=100)
@given(BODY | JSON)
def test_any_json_gives_a_request_or_a_typed_error(body: Any) -> None:
    api = Responses()
    try:
        assert api.read(body).messages
    except ApiError as error:
        assert json.dumps(api.refusal(error))
