"""Reasoning and tool calls in each model family's format, through all four APIs' official clients."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from reference_nodes.http.completion import endpoint
from tests.http.official_clients import Clients, Parsed, by_chat, by_messages, by_ollama, by_responses, clients_of
from tests.support.families import DONE, FAMILIES, UNKNOWN_FAMILY
from tests.support.random_responses import QUESTION, sample

DEFAULT_FAMILIES = ("Qwen 3.5", "gpt-oss")
"""The families of the default tests; `tests/nodes/text/test_output_formats.py` reads all of them without HTTP."""
WRITE = {"name": "write", "parameters": {"type": "object", "properties": {"text": {"type": "string"}}}}
CHAT = {"messages": [QUESTION], "tools": [{"type": "function", "function": WRITE}]}
MESSAGES = {"messages": [QUESTION], "tools": [{"name": "write", "input_schema": WRITE["parameters"]}]}
RESPONSES = {"input": [QUESTION], "tools": [{"type": "function", **WRITE}]}
CALL = "<tool_call>\n<function=write>\n<parameter=text>\nOnce upon a time\n</parameter>\n</function>\n</tool_call>"


@pytest.fixture(scope="module")
def qwen(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Clients]:
    with clients_of(tmp_path_factory.mktemp("qwen"), FAMILIES["Qwen 3.5"]) as clients:
        yield clients


# ---------------------------------------------------------------- responses as each client parses them


APIS: tuple[Callable[[Clients, list[Any], bool], Parsed], ...] = (by_chat, by_responses, by_messages, by_ollama)


def check_round_trip(folder: Path, name: str, seeds: range) -> None:
    with clients_of(folder, FAMILIES[name]) as clients:
        for seed in seeds:
            rng = random.Random(seed)
            expected = sample(FAMILIES[name], rng, demanded=seed % 2 == 0)
            for api in APIS:
                for stream in (False, True):
                    clients.model.set_response(expected.written(clients.model.vocabulary), rng)
                    read = api(clients, expected.tools, stream)
                    assert read == (expected.thought, expected.words, expected.calls), (seed, api.__name__, stream)


@pytest.mark.usual("Qwen 3.5")
@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n in DEFAULT_FAMILIES else pytest.mark.slow) for n in FAMILIES]
)
def test_random_response_round_trips_in_all_apis(tmp_path: Path, name: str) -> None:
    check_round_trip(tmp_path, name, range(1, 3))


@pytest.mark.campaign
@pytest.mark.parametrize("name", FAMILIES)
def test_many_random_responses_round_trip_in_all_apis(tmp_path: Path, name: str) -> None:
    check_round_trip(tmp_path, name, range(3, 23))


# ---------------------------------------------------------------- reasoning


def test_call_inside_reasoning_is_not_delivered(qwen: Clients) -> None:
    qwen.model.set_response(f"I could: {CALL}</think>\n\nNo.{DONE}")
    assert [api(qwen, CHAT["tools"], True) for api in APIS] == [(f"I could: {CALL}", "No.", [])] * 4


def test_reasoning_without_opening_tag_is_not_text(tmp_path: Path) -> None:
    with clients_of(tmp_path, replace(FAMILIES["Qwen 3"], opened="{{ '' if enable_thinking }}")) as clients:
        clients.model.set_response(f"Hm.</think>Yes, it will.{DONE}")
        assert [api(clients, CHAT["tools"], False) for api in APIS] == [("Hm.", "Yes, it will.", [])] * 4

        def texts(**more: Any) -> list[str]:
            deltas = (event["choices"][0]["delta"] for event in clients.events("/v1/chat/completions", CHAT, **more))
            return [delta["content"] for delta in deltas if delta.get("content")]

        assert "".join(texts(enable_thinking=True)) == "Yes, it will."
        clients.model.set_response(f"Yes, it will.{DONE}")
        assert len(texts()) > 1, "a response without reasoning is still streamed"

        tokens = clients.model.set_response(f"Yes, it will.{' Again.' * 20}{DONE}")
        usage = clients.post("/v1/chat/completions", CHAT, stop=",")["usage"]
        assert usage["completion_tokens"] <= len("Yes,") < len(tokens), "a stop string still ends the generation"


def test_stop_strings_apply_only_to_text(qwen: Clients) -> None:
    qwen.model.set_response(f"One time.</think>{CALL}So. In time.{DONE}")
    message = qwen.post("/v1/chat/completions", CHAT, stop=" time")["choices"][0]["message"]
    assert (message["reasoning_content"], message["content"]) == ("One time.", "So. In")
    assert message["tool_calls"][0]["function"]["arguments"] == '{"text": "Once upon a time"}'


def test_a_special_token_is_a_stop_string_and_no_text(qwen: Clients) -> None:
    qwen.model.set_response(f"a + b<|turn|>other{DONE}")
    texts = [
        qwen.post("/v1/completions", {"prompt": "x", "max_tokens": 99}, stop=stop)["choices"][0]["text"]
        for stop in ("<|turn|>", "<|turn|>x", "turn")
    ]
    assert texts == ["a + b", "a + bother", "a + bother"]


def test_reasoning_stays_inline_on_request(qwen: Clients) -> None:
    qwen.model.set_response(f"Hm {CALL}\n</think>\n\nYes.{DONE}")
    body = {**CHAT, "reasoning_format": "none"}
    whole = qwen.post("/v1/chat/completions", body)["choices"][0]["message"]
    assert whole == {"role": "assistant", "content": f"<think>\nHm {CALL}\n</think>\n\nYes.", "refusal": None}
    deltas = [event["choices"][0]["delta"] for event in qwen.events("/v1/chat/completions", body)]
    assert "".join(delta.get("content", "") for delta in deltas) == whole["content"]


def test_structured_response_separates_reasoning_and_has_text_logprobs(qwen: Clients) -> None:
    qwen.model.set_response(f"Hm.</think>true{DONE}")
    choice = qwen.post("/v1/chat/completions", CHAT, tools=None, json_schema={"const": True}, logprobs=True)["choices"][
        0
    ]
    assert (choice["message"]["reasoning_content"], choice["message"]["content"]) == ("Hm.", "true")
    assert "".join(each["token"] for each in choice["logprobs"]["content"]).endswith("true")
    assert len(choice["logprobs"]["content"]) <= 4


# ---------------------------------------------------------------- calls


def test_arguments_stream_incrementally(qwen: Clients) -> None:
    qwen.model.set_response(f"</think>{CALL}{DONE}")
    chat, messages, responses = (
        {**body, "tools": [{**tool, "eager_input_streaming": True}]}
        for body, tool in ((CHAT, WRITE), (MESSAGES, *MESSAGES["tools"]), (RESPONSES, *RESPONSES["tools"]))
    )
    chunks = [event["choices"][0]["delta"] for event in qwen.events("/v1/chat/completions", chat)]
    for pieces in (
        [call["function"]["arguments"] for delta in chunks for call in delta.get("tool_calls", ())],
        [
            event.get("delta", {}).get("partial_json", "")
            for event in qwen.events("/v1/messages", messages, max_tokens=999)
        ],
        [event.get("delta", "") for event in qwen.events("/v1/responses", responses)],
    ):
        assert "".join(pieces) == '{"text": "Once upon a time"}' and not any("upon a time" in each for each in pieces)


def test_a_malformed_call_is_text_in_every_stream(qwen: Clients) -> None:
    call = CALL.replace("</function>", "x\n</parameter>\n</function>")
    qwen.model.set_response(f"Hm.</think>{call}{DONE}")
    assert [api(qwen, CHAT["tools"], True) for api in APIS] == [("Hm.", call, [])] * 4


def test_stream_sends_keepalives_while_a_call_is_buffered(qwen: Clients, monkeypatch: pytest.MonkeyPatch) -> None:
    # Longer than one token takes, and much shorter than the whole response.
    monkeypatch.setattr(endpoint, "QUIET_SECONDS", 0.002)
    qwen.model.set_response(f"Hm.</think>{CALL.replace('time', 'time ' * 100)}{DONE}")
    messages = [line["message"] for line in qwen.events("/api/chat", CHAT)]
    last_reasoning = max(number for number, each in enumerate(messages) if "thinking" in each)
    assert messages[last_reasoning + 1] == {"role": "assistant", "content": ""} and "tool_calls" in messages[-2]


def test_agent_can_correct_a_misnamed_tool(qwen: Clients) -> None:
    qwen.model.set_response(f"Hm.</think>{CALL.replace('write', 'save')}{DONE}")
    for stream in (False, True):
        found = [api(qwen, CHAT["tools"], stream) for api in APIS]
        assert found == [("Hm.", "", [("save", {"text": "Once upon a time"})])] * 4
    wrong = qwen.post("/v1/chat/completions", CHAT)["choices"][0]["message"]
    qwen.model.set_response(f"Hm.</think>{CALL}{DONE}")
    history = [QUESTION, wrong, {"role": "tool", "content": "There is no such tool."}]
    (call,) = qwen.post("/v1/chat/completions", CHAT, messages=history)["choices"][0]["message"]["tool_calls"]
    assert call["function"]["name"] == "write"


def test_call_to_a_forbidden_tool_stays_text(qwen: Clients) -> None:
    qwen.model.set_response(f"</think>{CALL}{DONE}")
    read = {"type": "function", "name": "read"}
    choice = {"type": "allowed_tools", "mode": "auto", "tools": [read]}
    (item,) = qwen.post("/v1/responses", RESPONSES, tools=[*RESPONSES["tools"], read], tool_choice=choice)["output"]
    assert item["content"][0]["text"] == CALL
    removal = {"role": "system", "content": [{"type": "tool_removal", "tool": {"name": "write"}}]}
    body = {"messages": [QUESTION, removal], "tools": [*MESSAGES["tools"], {"name": "read"}]}
    assert qwen.post("/v1/messages", body, thinking={"type": "adaptive"})["content"] == [
        {"type": "text", "text": CALL, "citations": None}
    ]


def test_arguments_stay_as_they_were_written(qwen: Clients) -> None:
    written = '{"limit":1e999,\n "city": "Tromsø", "pi": 3.14159265358979323846}'
    qwen.model.set_response(f'</think><tool_call>{{"name": "write", "arguments": {written}}}</tool_call>{DONE}')
    (call,) = qwen.post("/v1/chat/completions", CHAT)["choices"][0]["message"]["tool_calls"]
    assert call["function"]["arguments"] == written
    for path, body in (("/v1/messages", {**MESSAGES, "max_tokens": 999}), ("/api/chat", {**CHAT, "stream": False})):
        assert written.replace("\n", " ") in qwen.http.post(path, json=body).text


def test_truncated_call_is_neither_text_nor_a_complete_call(qwen: Clients) -> None:
    begun = f"</think>I look.\n{CALL[: CALL.index(' a time')]}"
    limit = len(qwen.model.set_response(begun))
    choice = qwen.post("/v1/chat/completions", CHAT, max_tokens=limit)["choices"][0]
    assert (choice["finish_reason"], choice["message"]["content"]) == ("length", "I look.\n")
    assert choice["message"]["tool_calls"][0]["function"]["arguments"] == '{"text": "Once upon'
    message = qwen.post("/v1/messages", MESSAGES, max_tokens=limit)
    assert (message["stop_reason"], message["content"]) == (
        "max_tokens",
        [{"type": "text", "text": "I look.\n", "citations": None}],
    )
    assert "tool_calls" not in qwen.post("/api/chat", CHAT, options={"num_predict": limit})["message"]
    whole = qwen.post("/v1/responses", RESPONSES, max_output_tokens=limit)
    for response in (whole, qwen.events("/v1/responses", RESPONSES, max_output_tokens=limit)[-1]["response"]):
        assert (response["output"][-1]["type"], response["output"][-1]["status"]) == ("function_call", "incomplete")


def test_unknown_call_format_is_listed_as_ignored(tmp_path: Path, qwen: Clients) -> None:
    with clients_of(tmp_path, UNKNOWN_FAMILY) as strange:
        for clients in (strange, qwen):
            clients.model.set_response(f"CALL write WITH {{}}{DONE}")
        headers = [each.http.post("/v1/chat/completions", json=CHAT).headers for each in (strange, qwen)]
        assert [each.get("dsdp-ignored") for each in headers] == ["tool_calls", None]


def test_messages_omit_reasoning_that_was_not_requested(qwen: Clients) -> None:
    qwen.model.queue_responses(*["<think>Hm.", f"Yes.{DONE}"] * 2)
    body: Any = {"model": "m", "messages": [QUESTION], "max_tokens": 99}
    with qwen.anthropic.messages.stream(**body) as events:
        streamed = events.get_final_message()
    for message in (streamed, qwen.anthropic.messages.create(**body)):
        assert [block.text for block in message.content] == ["Yes."]


@pytest.mark.parametrize(
    ("tool", "expected"),
    [
        ({"type": "custom", "name": "patch"}, {"type": "custom_tool_call", "name": "patch", "input": "a\nb"}),
        ({"type": "tool_search", "execution": "client"}, {"type": "tool_search_call", "arguments": {"input": "a\nb"}}),
    ],
)
def test_responses_return_a_call_in_its_tools_type(qwen: Clients, tool: Any, expected: dict[str, Any]) -> None:
    call = json.dumps({"name": tool.get("name", "tool_search"), "arguments": {"input": "a\nb"}})
    qwen.model.set_response(f"</think><tool_call>{call}</tool_call>{DONE}")
    body: Any = {"model": "m", "input": [QUESTION], "tools": [tool]}
    with qwen.openai.responses.stream(**body) as events:
        streamed = events.get_final_response()
    for response in (streamed, qwen.openai.responses.create(**body)):
        assert {name: getattr(response.output[-1], name) for name in expected} == expected
