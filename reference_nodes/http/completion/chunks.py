"""Build OpenAI-format completion responses, either whole or as stream chunks."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from reference_nodes.http.base.asgi import compact
from reference_nodes.text.parsing import Call
from reference_nodes.text.response.stream import ResponseStream

Logprobs = dict[str, Any] | None
"""Logprobs of the tokens in one document; None if not requested."""
DONE = b"data: [DONE]\n\n"
KEEPALIVE = b": still working\n\n"
"""A keep-alive for the web UI. It is a comment, which the SDKs of other APIs would hide from their callers."""


def event(document: dict[str, Any], name: str = "") -> bytes:
    """Encode one server-sent event. Some clients dispatch on its ``name``."""
    head = f"event: {name}\n".encode() if name else b""
    return head + b"data: " + compact(document) + b"\n\n"


@dataclass(slots=True)
class StreamState:
    """What a response shares with the keep-alives that may start its stream before it exists."""

    id: str = field(default_factory=lambda: os.urandom(12).hex())
    created: int = field(default_factory=lambda: int(time.time()))
    num_events: int = 0
    """The next sequence number, in an API that has them."""
    opened: bool = False
    official_sdk: bool = False
    """Whether the client reads the stream through the SDK of the API's vendor."""

    def open(self) -> bool:
        """Return whether the caller must send the opening events. That is true only once."""
        was_open, self.opened = self.opened, True
        return not was_open


class ResponseBuilder:
    """Builds the JSON documents of one response.

    :param chat: true for ``/v1/chat/completions``, false for ``/v1/completions``.
    """

    def __init__(self, model: str, chat: bool, include_usage: bool, stream: StreamState | None = None) -> None:
        self._stream = stream or StreamState()
        self._chat, self._include_usage = chat, include_usage
        self._kind = "chat.completion" if chat else "text_completion"
        self._head = {
            "id": ("chatcmpl-" if chat else "cmpl-") + self._stream.id,
            "created": self._stream.created,
            "model": model,
        }
        self._num_calls = 0
        """Number of tool calls started in the stream."""

    def whole(
        self,
        text: str,
        answer: ResponseStream,
        calls: Sequence[Call] = (),
        logprobs: Logprobs = None,
        thought: str = "",
    ) -> dict[str, Any]:
        """Return the non-streaming response. ``calls`` and ``thought`` are a chat's tool calls and reasoning."""
        content: dict[str, Any] = {"text": text}
        if self._chat:
            content = {"message": {"role": "assistant", "content": text or None if calls else text, "refusal": None}}
        if thought:
            content["message"]["reasoning_content"] = thought
        if calls:
            content["message"]["tool_calls"] = [_call(call) for call in calls]
        choice = {"index": 0, **content, "logprobs": logprobs, "finish_reason": _finish(answer, calls)}
        ended = {"choices": [choice], "usage": answer.usage(), "timings": answer.timings()}
        return {**self._head, "object": self._kind, **ended}

    def begin(self) -> Iterator[dict[str, Any]]:
        """Yield the chunks that precede the first text of a stream."""
        if self._chat and self._stream.open():
            yield self._chunk({"delta": {"role": "assistant", "content": ""}}, None)

    def more(self, text: str, logprobs: Logprobs = None) -> dict[str, Any]:
        """Return a chunk of text."""
        return self._chunk({"delta": {"content": text}} if self._chat else {"text": text}, None, logprobs)

    def think(self, text: str) -> dict[str, Any]:
        """Return a chunk of reasoning."""
        return self._chunk({"delta": {"reasoning_content": text}}, None)

    def call(self, call: Call) -> dict[str, Any]:
        """Return the chunk that starts a tool call, with its arguments so far."""
        self._num_calls += 1
        return self._chunk({"delta": {"tool_calls": [{"index": self._num_calls - 1, **_call(call)}]}}, None)

    def arguments(self, text: str) -> dict[str, Any]:
        """Return a chunk with more arguments of the current tool call."""
        return self._chunk(
            {"delta": {"tool_calls": [{"index": self._num_calls - 1, "function": {"arguments": text}}]}}, None
        )

    def end(
        self, answer: ResponseStream, calls: Sequence[Call] = (), logprobs: Logprobs = None
    ) -> Iterator[dict[str, Any]]:
        """Yield the final chunks: tool calls not yet sent, the finish reason, timings and usage."""
        yield from map(self.call, calls[self._num_calls :])
        yield {
            **self._chunk({"delta": {}} if self._chat else {"text": ""}, _finish(answer, calls), logprobs),
            "timings": answer.timings(),
        }
        if self._include_usage:
            yield {**self._chunk({}, None), "choices": [], "usage": answer.usage()}

    def _chunk(self, said: dict[str, Any], finish: str | None, logprobs: Logprobs = None) -> dict[str, Any]:
        choice = {"index": 0, **said, "logprobs": logprobs, "finish_reason": finish}
        usage = {"usage": None} if self._include_usage else {}
        kind = "chat.completion.chunk" if self._chat else self._kind
        return {**self._head, "object": kind, "choices": [choice], **usage}


class TokenIds:
    """Adds vLLM's ``prompt_token_ids`` and ``token_ids`` to the documents of one choice."""

    def __init__(self, answer: ResponseStream, chat: bool) -> None:
        self._answer = answer
        self._chat = chat
        self._has_prompt = False
        self._num_sent = 0

    def add_prompt(self, document: dict[str, Any]) -> dict[str, Any]:
        """Add the prompt's IDs, unless an earlier document had them."""
        if not self._has_prompt:
            self._has_prompt = True
            owner = document if self._chat else document["choices"][0]
            owner["prompt_token_ids"] = list(self._answer.session.contract.prompt)
        return document

    def add_to(self, document: dict[str, Any]) -> dict[str, Any]:
        """Add all IDs that no earlier document had. A token whose text is held back goes with a later chunk."""
        for choice in self.add_prompt(document)["choices"]:
            choice["token_ids"] = list(self._answer.done.tokens[self._num_sent :])
            self._num_sent = self._answer.tokens
        return document


def _finish(answer: ResponseStream, calls: Sequence[Call]) -> str | None:
    return "tool_calls" if calls and answer.finish == "stop" else answer.finish


def _call(call: Call) -> dict[str, Any]:
    function = {"name": call.name, "arguments": call.arguments}
    return {"id": f"call_{os.urandom(12).hex()}", "type": "function", "function": function}
