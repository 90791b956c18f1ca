"""The same conversation in other words, for chat templates that are particular. No text is left out."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

Message = Mapping[str, Any]

ID_LETTERS = 9
"""Of a call's id where a template wants them counted, as Mistral's do."""


def retold(messages: Sequence[Message]) -> Iterator[list[Message]]:
    """What to try where a template refuses a conversation, the least changed first."""
    if not all(isinstance(message.get(key), str) for message in messages for key in ("role", "content")):
        return
    calls = with_plain_calls(messages)
    turns = in_turns(calls)
    last = list(messages)
    for told in (calls, turns, without_system(turns), without_system(in_turns(spelled(messages)))):
        if told != last:
            last = told
            yield told


def with_plain_calls(messages: Sequence[Message]) -> list[Message]:
    """Arguments of calls are objects, and ids have nine letters and digits."""
    told = []
    for message in messages:
        if calls := message.get("tool_calls"):
            message = {**message, "tool_calls": [_plain_call(call) for call in calls]}
        if (its := message.get("tool_call_id")) is not None:
            message = {**message, "tool_call_id": _short(its)}
        told.append(message)
    return told


def _plain_call(call: Mapping[str, Any]) -> dict[str, Any]:
    function = call["function"]
    if not isinstance(function["arguments"], Mapping):
        function = {**function, "arguments": {"arguments": function["arguments"]}}
    return {**call, "function": function, "id": _short(call.get("id") or "")}


def _short(its: str) -> str:
    if len(its) == ID_LETTERS and its.isascii() and its.isalnum():
        return its
    return hashlib.sha256(its.encode("utf-8", "surrogatepass")).hexdigest()[:ID_LETTERS]


def in_turns(messages: Sequence[Message]) -> list[Message]:
    """Neighbours of one role are one message, and the first to speak is the user."""
    turns: list[list[Message]] = []
    for message in messages:
        role, last = message["role"], turns[-1][-1] if turns else None
        if last and role == last["role"] != "tool" and not last.get("tool_calls"):
            turns[-1].append(message)
            continue
        if role == "assistant" and (last is None or last["role"] == "system"):
            turns.append([{"role": "user", "content": ""}])
        turns.append([message])
    return [turn[0] if len(turn) == 1 else _merged(turn) for turn in turns]


def _merged(turn: Sequence[Message]) -> Message:
    fields = {key: value for message in turn for key, value in message.items()}
    return {**fields, "content": _joined(*(message["content"] for message in turn))}


def without_system(messages: Sequence[Message]) -> list[Message]:
    """What the system says stands at the beginning of what the user says next."""
    told: list[Message] = []
    said: list[str] = []
    for message in messages:
        if message["role"] == "system":
            said += filter(None, [message["content"]])
        elif said and message["role"] == "user":
            told.append({**message, "content": _joined(*said, message["content"])})
            said = []
        else:
            told.append(message)
    if said:
        told.append({"role": "user", "content": _joined(*said)})
    return in_turns(told) if told != list(messages) else told


def spelled(messages: Sequence[Message]) -> list[Message]:
    """Calls and results are text, for templates that have no place for them."""
    if not any(message.get("tool_calls") or message.get("role") == "tool" for message in messages):
        return list(messages)
    told: list[Message] = []
    for message in messages:
        if message["role"] == "tool":
            message = {"role": "user", "content": f"<tool_response>\n{message['content']}\n</tool_response>"}
        elif calls := message.get("tool_calls"):
            written = [json.dumps(call["function"], ensure_ascii=False) for call in calls]
            text = "\n".join(f"<tool_call>\n{call}\n</tool_call>" for call in written)
            rest = {key: value for key, value in message.items() if key != "tool_calls"}
            message = {**rest, "content": _joined(message["content"], text)}
        told.append(message)
    return in_turns(told)


def _joined(*texts: str) -> str:
    return "\n\n".join(filter(None, texts))
