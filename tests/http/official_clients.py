"""Ask through each official client, and return the response in one form."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anthropic
import httpx
import ollama
import openai

from tests.support.families import Family, ScriptedModel, serve_scripted_model
from tests.support.random_responses import QUESTION

Parsed = tuple[str, str, list[tuple[str, Any]]]
"""(reasoning, content, tool calls)."""


@dataclass
class Clients:
    model: ScriptedModel
    http: httpx.Client

    def post(self, path: str, body: dict[str, Any], **more: Any) -> Any:
        return self.http.post(path, json={"stream": False, **body, **more}).raise_for_status().json()

    def events(self, path: str, body: dict[str, Any], **more: Any) -> list[Any]:
        lines = self.http.post(path, json={**body, **more, "stream": True}).raise_for_status().text.split("\n")
        return [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith(("{", "data: {"))]

    def __post_init__(self) -> None:
        address = str(self.http.base_url)
        self.openai = openai.OpenAI(base_url=f"{address}/v1", api_key="none")
        self.anthropic = anthropic.Anthropic(base_url=address, api_key="none")
        self.ollama = ollama.Client(host=address)


@contextmanager
def clients_of(folder: Path, family: Family) -> Iterator[Clients]:
    with serve_scripted_model(folder, family) as model, httpx.Client(base_url=model.side.address, timeout=120) as http:
        yield Clients(model, http)


def by_chat(clients: Clients, tools: list[Any], stream: bool) -> Parsed:
    request: Any = {"model": "m", "messages": [QUESTION], "tools": tools}
    if stream:
        state = openai.lib.streaming.chat.ChatCompletionStreamState()
        for chunk in clients.openai.chat.completions.create(**request, stream=True):
            state.handle_chunk(chunk)
        choice: Any = state.current_completion_snapshot.choices[0]
    else:
        choice = clients.openai.chat.completions.create(**request).choices[0]
    calls = [(call.function.name, json.loads(call.function.arguments)) for call in choice.message.tool_calls or ()]
    assert choice.finish_reason == ("tool_calls" if calls else "stop")
    return getattr(choice.message, "reasoning_content", ""), choice.message.content or "", calls


def by_responses(clients: Clients, tools: list[Any], stream: bool) -> Parsed:
    request: Any = {"model": "m", "input": [QUESTION], "tools": [{"type": "function", **t["function"]} for t in tools]}
    if stream:
        with clients.openai.responses.stream(**request) as events:
            pieces = "".join(event.delta for event in events if event.type == "response.function_call_arguments.delta")
            response: Any = events.get_final_response()
        assert pieces == "".join(item.arguments for item in response.output if item.type == "function_call")
    else:
        response = clients.openai.responses.create(**request)
    reasoning = "".join(item.content[0].text for item in response.output if item.type == "reasoning")
    assert bool(reasoning) == bool(response.usage.output_tokens_details.reasoning_tokens)
    calls = [(item.name, json.loads(item.arguments)) for item in response.output if item.type == "function_call"]
    return reasoning, response.output_text, calls


def by_messages(clients: Clients, tools: list[Any], stream: bool) -> Parsed:
    offered = [{"name": tool["function"]["name"], "input_schema": tool["function"]["parameters"]} for tool in tools]
    request: Any = {"model": "m", "messages": [QUESTION], "tools": offered, "max_tokens": 2000}
    request["thinking"] = {"type": "adaptive"}
    if stream:
        with clients.anthropic.messages.stream(**request) as events:
            blocks: Any = events.get_final_message().content
    else:
        blocks = clients.anthropic.messages.create(**request).content
    reasoning, text = ("".join(getattr(block, kind, "") for block in blocks) for kind in ("thinking", "text"))
    return reasoning, text, [(block.name, block.input) for block in blocks if block.type == "tool_use"]


def by_ollama(clients: Clients, tools: list[Any], stream: bool) -> Parsed:
    # The client would strip `anyOf` and `maxLength` from the tools, so it only parses the response here.
    body = {"messages": [QUESTION], "tools": tools}
    lines = clients.events("/api/chat", body) if stream else [clients.post("/api/chat", body)]
    messages = [ollama.ChatResponse(**line).message for line in lines]
    calls = [(call.function.name, call.function.arguments) for each in messages for call in each.tool_calls or ()]
    return "".join(each.thinking or "" for each in messages), "".join(each.content or "" for each in messages), calls
