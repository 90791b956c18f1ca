"""The ``agent`` workload: a long system prompt, a task, and then turns with tool results."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pydoc_data.topics import topics
from typing import Any

SYSTEM_CHARACTERS = 18000
"""About 4,000 tokens."""
RESULT_CHARACTERS = 400
RESULT_TOPICS = ("lambda", "assert")
"""Chapters of Python's built-in help, like the system prompt."""
TASK = "Explain at length how a class can customize attribute access."

Chat = list[dict[str, Any]]


def _chapter(topic: str, characters: int) -> str:
    return " ".join(topics[topic].split())[:characters]


def first_turn(tag: str, task: str = TASK, characters: int = SYSTEM_CHARACTERS) -> Chat:
    """Return the start of a chat. Chats with the same ``tag`` share their system prompt."""
    system = f"{tag}You are a coding agent. Follow this manual.\n\n{_chapter('specialnames', characters)}"
    return [{"role": "system", "content": system}, {"role": "user", "content": task}]


def tool_turns(chat: Chat) -> Iterator[Chat]:
    """Yield the chat after each tool result. The calls are scripted, so that all servers get the same prompts."""
    for topic in RESULT_TOPICS:
        function = {"name": "read_manual", "arguments": json.dumps({"topic": topic})}
        call = {"id": f"get{topic}", "type": "function", "function": function}
        result = {"role": "tool", "tool_call_id": call["id"], "content": _chapter(topic, RESULT_CHARACTERS)}
        chat = [*chat, {"role": "assistant", "content": "", "tool_calls": [call]}, result]
        yield chat
