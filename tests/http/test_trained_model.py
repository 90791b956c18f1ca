"""Trained SmolLM3 reasons and completes a three-step tool conversation through all four APIs.

Every API sends the same conversations, so only the first one pays for their prefill. This is a single test,
because pytest-xdist could otherwise load the model in several workers.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import anthropic
import ollama
import openai
import pytest

from dsdpmodels.files._hub.cache import HubName, snapshot
from tests.support.http_node import http_server

REPOSITORY = "HuggingFaceTB/SmolLM3-3B"
MODEL = f"{REPOSITORY}:q4"
QUESTION = "Capital of France?"
TASK = "Find the password. Start with a.txt."
FILES = {
    "a.txt": "The password is in k.txt.",
    "k.txt": "The password has moved to f.txt.",
    "f.txt": "The password is zebra.",
}
"""Each result names the next argument, so the model has to read all of them."""
TOOL = {"name": "read_file", "description": "Read a file"}
SCHEMA = {"type": "object", "required": ["path"], "properties": {"path": {"type": "string"}}}
FUNCTION = {**TOOL, "parameters": SCHEMA}

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.skipif(
        snapshot(HubName(REPOSITORY)) is None, reason=f"{REPOSITORY} is not on this machine: dsdp pull {MODEL}"
    ),
]


class Call(NamedTuple):
    id: str | None
    name: str
    arguments: dict[str, Any]


class Reply(NamedTuple):
    reasoning: str
    text: str
    calls: list[Call]


class Conversation:
    """Chat completions. `send` adds the reply to the history as the client returned it."""

    def __init__(self, address: str, prompt: str, *, reasoning: bool) -> None:
        """The model gets the tool only if it does not reason."""
        self.address = address
        self.reasoning = reasoning
        self.system = "Think for one short sentence only, then answer." if reasoning else "Be brief."
        self.history: list[Any] = [{"role": "system", "content": self.system}, {"role": "user", "content": prompt}]

    def send(self, max_tokens: int = 40) -> Reply:
        with openai.OpenAI(base_url=f"{self.address}/v1", api_key="none") as client:
            response = client.chat.completions.create(
                model=MODEL,
                messages=self.history,
                tools=[] if self.reasoning else [{"type": "function", "function": FUNCTION}],
                reasoning_effort="low" if self.reasoning else "none",
                temperature=0,
                max_completion_tokens=max_tokens,
            )
        message = response.choices[0].message
        self.history.append(message)
        calls = [
            Call(call.id, call.function.name, json.loads(call.function.arguments)) for call in message.tool_calls or ()
        ]
        return Reply(getattr(message, "reasoning_content", ""), message.content or "", calls)

    def add_result(self, call: Call, result: str) -> None:
        self.history.append({"role": "tool", "tool_call_id": call.id, "content": result})


class Responses(Conversation):
    def send(self, max_tokens: int = 40) -> Reply:
        with openai.OpenAI(base_url=f"{self.address}/v1", api_key="none") as client:
            response = client.responses.create(
                model=MODEL,
                input=self.history,
                tools=[] if self.reasoning else [{"type": "function", **FUNCTION}],
                reasoning={"effort": "low" if self.reasoning else "none"},
                temperature=0,
                max_output_tokens=max_tokens,
            )
        items = response.output
        self.history += items
        calls = [
            Call(item.call_id, item.name, json.loads(item.arguments)) for item in items if item.type == "function_call"
        ]
        reasoning = "".join(item.content[0].text for item in items if item.type == "reasoning")
        return Reply(reasoning, response.output_text, calls)

    def add_result(self, call: Call, result: str) -> None:
        self.history.append({"type": "function_call_output", "call_id": call.id, "output": result})


class Messages(Conversation):
    def send(self, max_tokens: int = 40) -> Reply:
        with anthropic.Anthropic(base_url=self.address, api_key="none") as client:
            blocks = client.messages.create(
                model=MODEL,
                system=self.system,
                messages=self.history[1:],
                tools=[] if self.reasoning else [{**TOOL, "input_schema": SCHEMA}],
                thinking={"type": "enabled", "budget_tokens": max_tokens} if self.reasoning else {"type": "disabled"},
                max_tokens=max_tokens,
                extra_body={"temperature": 0},
            ).content
        self.history.append({"role": "assistant", "content": blocks})
        return Reply(
            "".join(block.thinking for block in blocks if block.type == "thinking"),
            "".join(block.text for block in blocks if block.type == "text"),
            [Call(block.id, block.name, block.input) for block in blocks if block.type == "tool_use"],
        )

    def add_result(self, call: Call, result: str) -> None:
        block = {"type": "tool_result", "tool_use_id": call.id, "content": result}
        self.history.append({"role": "user", "content": [block]})


class Ollama(Conversation):
    def send(self, max_tokens: int = 40) -> Reply:
        message = ollama.Client(host=self.address).chat(
            model=MODEL,
            messages=self.history,
            tools=[] if self.reasoning else [{"type": "function", "function": FUNCTION}],
            think=self.reasoning,
            options={"temperature": 0, "num_predict": max_tokens},
        ).message
        self.history.append(message)
        calls = [Call(None, call.function.name, call.function.arguments) for call in message.tool_calls or ()]
        return Reply(message.thinking or "", message.content or "", calls)

    def add_result(self, call: Call, result: str) -> None:
        self.history.append({"role": "tool", "tool_name": call.name, "content": result})


APIS = {"chat": Conversation, "responses": Responses, "messages": Messages, "ollama": Ollama}


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    # The chat template includes the date, which would change the responses from day to day.
    monkeypatch.setattr("dsdpmodels.files._chat.sandbox.datetime", SimpleNamespace(now=lambda: datetime(2026, 1, 1)))
    with http_server(tmp_path, MODEL) as server:
        yield server.address


def check_tool_conversation(address: str) -> None:
    for api, kind in APIS.items():
        conversation = kind(address, TASK, reasoning=False)
        for path, content in FILES.items():
            reply = conversation.send()
            assert [(call.name, call.arguments) for call in reply.calls] == [("read_file", {"path": path})], api
            assert reply.reasoning == reply.text == "", api
            conversation.add_result(reply.calls[0], content)
        reply = conversation.send()
        assert "zebra" in reply.text and not reply.calls, api


def check_reasoning(address: str) -> None:
    whole = Conversation(address, QUESTION, reasoning=True).send(max_tokens=400)
    assert "France" in whole.reasoning and "Paris" in whole.text
    assert "think>" not in whole.reasoning + whole.text
    # Decoding is slow, so the other requests stop after the first words of the same reasoning.
    for api, kind in APIS.items():
        start = kind(address, QUESTION, reasoning=True).send(max_tokens=12).reasoning
        assert start and whole.reasoning.startswith(start), api


def test_smollm3_reasons_and_calls_tools_through_all_apis(address: str) -> None:
    check_reasoning(address)
    check_tool_conversation(address)
