"""Streams stay alive during every wait, with events that SDKs pass on and that leave the message unchanged."""

from __future__ import annotations

import json
import re
from functools import cache

import anthropic
import ollama
import openai
import pytest
import trio
import trio.testing
from openai.lib.streaming.chat import ChatCompletionStreamState

from reference_nodes.http.completion import endpoint
from reference_nodes.http.completion.keepalive import KeepAliveSender
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.text.response.session_stream import SessionStream
from tests.http.official_clients import clients_of
from tests.support.families import DONE, FAMILIES
from tests.support.random_responses import QUESTION

WRITE = {"name": "write", "parameters": {"type": "object", "properties": {"text": {"type": "string"}}}}
TOOLS = [{"type": "function", "function": WRITE}]
CALL = "<tool_call>\n<function=write>\n<parameter=text>\nOnce\n</parameter>\n</function>\n</tool_call>"
WAITS = {"loading": (Catalogue, "find"), "queued": (SessionStream, "begun"), "computing": (SessionStream, "__anext__")}


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    with clients_of(tmp_path_factory.mktemp("qwen"), FAMILIES["Qwen 3.5"]) as found:
        yield found


@pytest.fixture
def delay(monkeypatch):
    """Return a function that makes each of the given waits last for some writes. It returns a list of those."""

    def install(wait, num_writes=3):
        written = trio.lowlevel.ParkingLot()
        awaited = []
        write = KeepAliveSender._write
        original = getattr(*WAITS[wait])

        async def write_and_wake(self, parts):
            await write(self, parts)
            if written.unpark_all():
                awaited.append(parts)

        async def delayed(*arguments, **keywords):
            with trio.fail_after(30):
                for _ in range(num_writes):
                    await written.park()
            return await original(*arguments, **keywords)

        monkeypatch.setattr(endpoint, "QUIET_SECONDS", 0.001)
        monkeypatch.setattr(KeepAliveSender, "_write", write_and_wake)
        monkeypatch.setattr(*WAITS[wait], delayed)
        return awaited

    return install


def chat(clients):
    state = ChatCompletionStreamState()
    chunks = list(
        clients.openai.chat.completions.create(model="m:latest", messages=[QUESTION], tools=TOOLS, stream=True)
    )
    for chunk in chunks:
        state.handle_chunk(chunk)
    assert len({(chunk.id, chunk.created, chunk.model) for chunk in chunks}) == 1
    assert chunks[0].choices[0].delta.role == "assistant"
    return chunks, state.current_completion_snapshot.choices


def completion(clients):
    chunks = clients.events("/v1/completions", {"prompt": "Hi"})
    return chunks, "".join(chunk["choices"][0]["text"] for chunk in chunks)


def responses(clients):
    fields = {"input": "Hi", "instructions": "Be brief.", "tools": [{"type": "function", **WRITE}]}
    with clients.openai.responses.stream(model="m:latest", **fields) as stream:
        events = list(stream)
        response = stream.get_final_response()
    assert [event.sequence_number for event in events] == list(range(len(events)))
    assert (events[0].response.id, events[0].response.model) == (response.id, "m")
    echoing = [event.type for event in events if "Be brief." in event.to_json(warnings=False)]
    assert echoing == ["response.created", "response.in_progress", "response.completed"]
    return events, response.output


def messages(clients):
    fields = {"tools": [{"name": "write", "input_schema": WRITE["parameters"]}], "thinking": {"type": "adaptive"}}
    with clients.anthropic.messages.stream(model="m:latest", messages=[QUESTION], max_tokens=999, **fields) as stream:
        events = [event for event in stream if event.type.startswith(("message_", "content_block_"))]
        assert [event.type for event in events].count("message_start") == 1
        return events, stream.get_final_message()


def ollama_chat(clients):
    chunks = list(clients.ollama.chat("m", [QUESTION], tools=TOOLS, stream=True))
    return chunks, [each for chunk in chunks if (each := chunk.message).content or each.thinking or each.tool_calls]


def llama_server(clients):
    events = clients.events("/completion", {"prompt": "Hi", "n_predict": 16})
    return events, "".join(event["content"] for event in events)


def without_ids(value):
    return re.sub("_[0-9a-f]{24,}", "", repr(value))


@pytest.fixture(scope="module")
def without_waits(clients):
    return cache(lambda ask: ask(clients))


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("ask", [chat, completion, responses, messages, ollama_chat, llama_server])
def test_sdk_sees_keepalives_and_assembles_the_same_message(clients, without_waits, delay, ask, wait):
    clients.model.set_response(f"Hm.</think>I write.\n{CALL}\n{CALL}{DONE}")
    events, message = without_waits(ask)
    keepalives = delay(wait, 1 if wait == "computing" else 3)
    slow_events, slow_message = ask(clients)
    assert without_ids(slow_message) == without_ids(message)
    assert len(slow_events) - len(events) >= len(keepalives) - 1 > 0  # The first may be the usual opening.
    visible = (b"data: {", b"{", b"event: response.", b"event: message_", b"event: content_block_delta")
    assert all(b"".join(parts).startswith(visible) for parts in keepalives)


@pytest.mark.parametrize("wait", WAITS)
def test_a_benchmark_gets_no_chunk_before_the_first_token(clients, delay, wait):
    """llama-benchy derives the prefill speed from the time of the first chunk."""
    clients.model.set_response(f"Hm.</think>Yes.{DONE}")
    keepalives = delay(wait, 1)
    clients.events("/v1/chat/completions", {"messages": [QUESTION], "return_token_ids": True})
    assert keepalives and all(b"".join(parts).startswith(b":") for parts in keepalives)


def test_the_opening_chunk_leaves_with_the_first_token(clients, monkeypatch):
    writes = []
    write = KeepAliveSender._write
    monkeypatch.setattr(KeepAliveSender, "_write", lambda self, parts: writes.append(parts) or write(self, parts))
    clients.model.set_response(f"Hm.</think>Yes.{DONE}")
    clients.events("/v1/chat/completions", {"messages": [QUESTION]})
    opening, first, *_ = (json.loads(part[6:])["choices"][0]["delta"] for part in writes[0])
    assert opening["role"] == "assistant" and first["reasoning_content"]


def test_withheld_call_gets_no_empty_block_before_it(clients, delay):
    clients.model.set_response(f"</think>{CALL}{DONE}")
    delay("computing", 1)
    assert [block.type for block in messages(clients)[1].content] == ["tool_use"]


def test_other_messages_clients_get_pings_and_one_message_delta(clients, delay):
    clients.model.set_response(f"Yes.{DONE}")
    delay("queued")
    types = [event["type"] for event in clients.events("/v1/messages", {"messages": [QUESTION]})]
    assert types[:3] == ["message_start", "ping", "ping"] and types.count("message_delta") == 1


def test_each_choice_gets_its_role_once(clients, delay):
    clients.model.set_response(f"</think>Yes.{DONE}")
    delay("queued")
    chunks = clients.events("/v1/chat/completions", {"messages": [QUESTION], "n": 3})
    assert len({chunk["id"] for chunk in chunks}) == 1
    choices = [chunk["choices"][0] for chunk in chunks]
    assert sorted(choice["index"] for choice in choices if "role" in choice["delta"]) == [0, 1, 2]


def test_error_has_a_status_at_once_and_is_an_event_later(clients, delay):
    fields = {"model": "absent", "messages": [QUESTION], "stream": True}
    for path in ("/v1/chat/completions", "/v1/messages", "/api/chat"):
        assert clients.http.post(path, json=fields).status_code == 404
    delay("loading")
    for error, stream in (
        (openai.APIError, clients.openai.chat.completions.create(**fields)),
        (openai.APIError, clients.openai.responses.create(model="absent", input="Hi", stream=True)),
        (anthropic.APIError, clients.anthropic.messages.create(**fields, max_tokens=9)),
        (ollama.ResponseError, clients.ollama.chat(**fields)),
    ):
        with pytest.raises(error, match="absent"):
            list(stream)


def test_slow_ollama_load_request_ends_with_its_line(clients, delay):
    delay("loading")
    *keepalives, last = clients.events("/api/generate", {"model": "m"})
    assert {each["done"] for each in keepalives} == {False} and last["done_reason"] == "load"


def test_headers_that_are_known_late_are_sent_in_the_stream(clients, delay):
    clients.model.set_response(f"</think>Yes.{DONE}")
    delay("loading")
    body = {"messages": [QUESTION], "stream": True, "num_ctx": 1, "reasoning_effort": "low"}
    complete = "num_ctx, reasoning_effort%3Alevel"
    response = clients.http.post("/v1/chat/completions", json=body)
    assert response.headers["dsdp-ignored"] == "num_ctx"
    assert response.text.count(f"\n: dsdp-ignored: {complete}\n\n") == 1
    assert [line["dsdp-ignored"] for line in clients.events("/api/chat", body) if "dsdp-ignored" in line] == [complete]


def test_unstreamed_responses_get_no_keepalives(clients, monkeypatch):
    clients.model.set_response(f"</think>Yes.{DONE}")
    monkeypatch.setattr(endpoint, "QUIET_SECONDS", 0)
    assert clients.post("/api/chat", {"messages": [QUESTION]})["message"]["content"] == "Yes."
    assert clients.post("/v1/messages/count_tokens", {"messages": [QUESTION]}, stream=True)["input_tokens"]


def test_timer_follows_what_was_sent_and_writes_never_overlap():
    writes = []

    async def send(message):
        if body := message.get("body"):
            writes.append((trio.current_time(), json.loads(body[5:])["model"] if body.startswith(b"data") else body))
            await trio.sleep(40 if body == b"unread" else 1)

    async def model_name(name):
        return "default"

    async def respond():
        sender = KeepAliveSender(send, endpoint.OpenAIApi(chat=True), model_name)
        async with sender.running():
            sender.keep_alive(15, None)
            await trio.sleep_until(31.5)
            await sender.more(b"unread")
            await trio.sleep_until(90)
            await sender.end(b"end")
            await trio.sleep(100)

    trio.run(respond, clock=trio.testing.MockClock(autojump_threshold=0))
    assert writes == [(15, "default"), (31, "default"), (32, b"unread"), (87, "default"), (90, b"end")]
