"""The Ollama API, tested with the official client and with Home Assistant's requests."""

from __future__ import annotations

import json
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx
import ollama
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.sampling import SamplingParameters
from reference_nodes.http import HttpSide
from reference_nodes.http.apis.ollama import Ollama, OllamaPrompt
from reference_nodes.http.base.errors import ApiError
from tests.support.http_node import CONTEXT_LENGTH, JSON, PIECES, http_server, write_tool_model

HELLO = {"role": "user", "content": "hello"}
WEATHER: Any = {"type": "function", "function": {"name": "weather", "description": "of a city", "parameters": {}}}
REQUEST: Any = {"model": "parrot", "messages": [HELLO], "options": {"temperature": 0}}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpSide]:
    """A server whose mock model, "parrot", always responds with the tokens in ``PIECES``."""
    home = tmp_path_factory.mktemp("ollama")
    with http_server(home / "testbed", str(write_tool_model(home / "parrot", PIECES))) as running:
        yield running


@pytest.fixture(scope="module")
def client(server: HttpSide) -> ollama.Client:
    return ollama.Client(host=server.address, timeout=60)


def test_model_discovery_endpoints(client: ollama.Client) -> None:
    (model,) = client.list().models
    assert model.model == "parrot" and model.modified_at is not None
    shown = client.show("parrot:latest")
    assert shown.capabilities == ["completion", "tools"]
    assert shown.modelinfo is not None and shown.modelinfo["dsdp.context_length"] == CONTEXT_LENGTH
    assert [item.model for item in client.ps().models] == ["parrot"]
    with pytest.raises(ollama.ResponseError, match="Available models: 'parrot'") as found:
        client.show("llama3")
    assert found.value.status_code == 404


def test_a_chat(client: ollama.Client) -> None:
    answer = client.chat(**REQUEST)
    assert answer.message.content == "".join(PIECES) and answer.message.role == "assistant"
    assert (answer.done, answer.done_reason, answer.eval_count) == (True, "stop", len(PIECES) + 1)
    assert answer.total_duration == answer.prompt_eval_duration + answer.eval_duration > 0
    *pieces, last = client.chat(**REQUEST | {"options": {"temperature": 0, "num_predict": 2}}, stream=True)
    assert "".join(piece.message.content or "" for piece in pieces) == "I look"
    assert (last.done, last.done_reason, last.message.content) == (True, "length", "")


def test_tool_call_round_trip(client: ollama.Client) -> None:
    answer = client.chat(**REQUEST, tools=[WEATHER])
    assert answer.message.content == "I look now." and answer.message.tool_calls is not None
    (call,) = answer.message.tool_calls
    assert (call.function.name, call.function.arguments) == ("weather", {"city": "Oslo"})
    history = [HELLO, answer.message, {"role": "tool", "tool_name": "weather", "content": "rain"}]
    pieces = list(client.chat(**REQUEST | {"messages": history}, tools=[WEATHER], stream=True))
    assert [call.function.name for piece in pieces for call in piece.message.tool_calls or ()] == ["weather"]


def test_logprobs_cover_the_text(client):
    fields = {"options": {"temperature": 0, "num_predict": 3}, "logprobs": True, "top_logprobs": 2}
    stream = client.chat("parrot", [HELLO], stream=True, **fields)
    for chunks in (stream, [client.generate("parrot", "hello\n", raw=True, **fields)]):
        entries = [entry for chunk in chunks for entry in chunk.logprobs or ()]
        assert [(entry.token, len(entry.top_logprobs)) for entry in entries] == [(each, 2) for each in PIECES[:3]]


def test_the_default_tag_works_in_the_openai_api(server):
    assert httpx.get(f"{server.api}/models/parrot:latest", timeout=60).json()["id"] == "parrot"


def test_a_single_prompt(client: ollama.Client) -> None:
    for raw in (False, True):
        answer = client.generate("parrot", "hello\n", raw=raw, options={"temperature": 0})
        assert (answer.response, answer.done_reason) == ("".join(PIECES), "stop")
    pieces = client.generate("parrot", "hello", system="Be brief.", stream=True, options={"temperature": 0})
    assert "".join(piece.response or "" for piece in pieces) == "".join(PIECES)


def test_a_model_can_be_loaded_before_it_is_asked(client: ollama.Client) -> None:
    """The Ollama CLI does this at the start of a chat."""
    assert client.generate("parrot").done_reason == client.chat("parrot").done_reason == "load"
    (piece,) = client.generate("parrot", "", stream=True)
    assert piece.done and piece.response == ""


def test_refusals(client: ollama.Client) -> None:
    for stream in (False, True):
        with pytest.raises(ollama.ResponseError, match=r"`options.temperature`|temperature = -1") as found:
            list(client.chat(**REQUEST | {"options": {"temperature": -1}}, stream=stream))
        assert found.value.status_code == 400
    with pytest.raises(ollama.ResponseError, match="POST /api/push is not served here") as found:
        client.push("llama3")
    assert found.value.status_code == 404


def test_client_disconnect_is_not_a_server_error(server: HttpSide, caplog: pytest.LogCaptureFixture) -> None:
    for path in (b"/api/show", b"/api/chat"):
        with socket.create_connection(("127.0.0.1", int(server.address.rpartition(":")[2])), timeout=60) as sending:
            sending.sendall(b"POST " + path + b" HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{")
            sending.shutdown(socket.SHUT_WR)
            while sending.recv(1 << 10):
                continue
    assert not caplog.records


# ---------------------------------------------------------------- from body to request


def read(**fields: Any) -> Any:
    return Ollama().read({"messages": [HELLO], **fields})


def test_a_conversation_of_home_assistant() -> None:
    """Its tools' results have neither name nor id: they are in the order of the calls."""
    calls = [{"function": {"name": name, "arguments": {"area": "kitchen"}}} for name in ("on", "off")]
    history = [
        {"role": "system", "content": "You are a voice assistant."},
        HELLO,
        {"role": "assistant", "tool_calls": calls, "thinking": None},
        {"role": "tool", "content": '{"done": true}'},
        {"role": "tool", "content": '{"done": false}'},
    ]
    found = read(
        messages=history, keep_alive="-1s", options={"num_ctx": 8192}, think=False, tools=[WEATHER], stream=True
    )
    assert [message.get("name") for message in found.messages[3:]] == ["on", "off"]
    assert found.messages[2]["tool_calls"][0]["function"]["arguments"] == {"area": "kitchen"}
    assert found.variables["enable_thinking"] is False and found.ignored == ("options.num_ctx",)


@pytest.mark.skipif(sys.platform == "win32", reason="a folder name cannot contain a colon")
def test_a_listed_name_that_ends_in_latest(tmp_path: Path) -> None:
    with http_server(tmp_path / "testbed", str(write_tool_model(tmp_path / "tiny:latest", PIECES))) as tagged:
        client = ollama.Client(host=tagged.address, timeout=60)
        assert [model.model for model in client.list().models] == ["tiny:latest"]
        for name in ("tiny:latest", "tiny"):
            assert client.chat(name, [HELLO]).model == "tiny:latest" and client.show(name).capabilities


def test_ollama_defaults() -> None:
    assert read().sampling == SamplingParameters.from_floats(0.8, 40, 0.9)
    assert (read().stream, read(stream=False).stream, read().max_tokens) == (True, False, None)
    found = read(model="smollm2:latest", options={"num_predict": 5, "seed": 3, "stop": ["x"], "num_gpu": 99})
    assert (found.model, found.max_tokens, found.seed, found.stop) == ("smollm2:latest", 5, 3, ("x",))


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"messages": "hello"}, "messages"),
        ({"messages": [HELLO | {"images": ["x"]}]}, "messages[0].images[0]"),
        ({"messages": [{"role": "robot"}]}, "messages[0].role"),
        ({"options": {"num_predict": "x"}}, "options.num_predict"),
        ({"options": {"stop": 5}}, "options.stop"),
        ({"options": {"mirostat": 2}}, "options.mirostat"),
        ({"options": 5}, "options"),
    ],
)
def test_a_refusal_names_the_field_as_it_was_written(fields: dict[str, Any], param: str) -> None:
    with pytest.raises(ApiError) as found:
        read(**fields)
    assert found.value.param == param and f"`{param}`" in found.value.text


KEYS = ("role", "content", "tool_calls", "images", "thinking", "tool_name")
BODY = st.fixed_dictionaries(
    {"messages": st.lists(st.fixed_dictionaries({}, optional=dict.fromkeys(KEYS, JSON)), max_size=3) | JSON},
    optional=dict.fromkeys(("options", "format", "think", "tools", "stream", "prompt", "system", "raw"), JSON),
)


@settings(deadline=None, max_examples=100)
@given(BODY | JSON, st.sampled_from([Ollama, OllamaPrompt]))
def test_any_json_gives_a_request_or_a_typed_error(body: Any, kind: type[Ollama]) -> None:
    try:
        found = kind().read(body)
        assert found.messages or found.prompt is not None
    except ApiError as error:
        assert json.dumps(kind().refusal(error))
