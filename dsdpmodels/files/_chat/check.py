"""Check that a template renders every part of a conversation, in order.

Searching the prompt for the texts would not do: templates trim and escape them, and "yes" may occur anywhere. So the
conversation is rendered once more, with a unique tag at the end of each part.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from .adapt import leading_system_count
from .normalize import Message, Tool, calls_of

Render = Callable[[Sequence[Message], Sequence[Tool]], str]
"""Runs a template on exactly these messages and tools. Raises whatever the template raises."""

TAG_PREFIX = str(10**12 + secrets.randbelow(10**12))
"""Digits survive any escaping. It is random and never sent, so no user's text contains it."""
TAG = re.compile(TAG_PREFIX + "[0-9]{7}")


class ContentLost(Exception):
    """The template drops or moves a part of the conversation."""


def check(render: Render, messages: Sequence[Message], tools: Sequence[Tool]) -> None:
    """Raise ContentLost, or the template's own error.

    The template decides where the system prompt and the tools go, whether a message's text precedes its calls, and
    which earlier reasoning it keeps.
    """
    labels: dict[str, str] = {}

    def tagged(value: Any, label: str, tags: list[str]) -> Any:
        tags.append(tag := f"{TAG_PREFIX}{len(labels):07}")
        labels[tag] = label
        if isinstance(value, Mapping):
            return {**value, "tag": tag}
        match value:
            case [*parts, {"text": text} as last]:
                return [*parts, {**last, "text": f"{text}{tag}"}]
            case list():
                return [*value, {"type": "text", "text": tag}]
        return f"{value}{tag}"

    def tagged_function(item: Mapping[str, Any], key: str, label: str, tags: list[str]) -> Mapping[str, Any]:
        function = item.get("function", item)
        function = {**function, key: tagged(function.get(key, ""), f"{label} {function.get('name')!r:.64}", tags)}
        return {**item, "function": function} if "function" in item else function

    copies, order = [dict(message) for message in messages], list[tuple[list[str], list[str]]]()
    for message in copies:
        text_tags, call_tags = list[str](), list[str]()
        if content := message["content"]:
            message["content"] = tagged(content, f"the {message['role']} message {str(content)[:40]!r}", text_tags)
        if calls := calls_of(message):
            message["tool_calls"] = [tagged_function(call, "arguments", "the call of", call_tags) for call in calls]
        order.append((text_tags, call_tags))
    prompt = render(copies, [tagged_function(tool, "description", "the tool", []) for tool in tools])

    positions: dict[str, list[int]] = {}
    for found in TAG.finditer(prompt):
        positions.setdefault(found[0], []).append(found.start())
    if lost := next((label for tag, label in labels.items() if tag not in positions), None):
        raise ContentLost(f"the chat template leaves out {lost} when it renders the conversation")
    end = -1
    for sequences in order[leading_system_count(messages) :]:
        start = end
        for tags in sequences:
            previous = start
            for tag in tags:
                if positions[tag][-1] < previous:
                    raise ContentLost(f"the template moves {labels[tag]} ahead of earlier parts of the conversation")
                previous = next(position for position in positions[tag] if position > previous)
            end = max(end, previous)


def check_documents(
    render: Callable[[Sequence[Mapping[str, Any]]], str], documents: Sequence[Mapping[str, Any]]
) -> None:
    """Raise ContentLost unless each document's `text`, or else its longest field, is rendered."""
    tagged = {}
    for index, document in enumerate(documents):
        sizes = {key: len(str(value)) for key, value in document.items()}
        key = "text" if "text" in document else max(sizes, key=sizes.__getitem__, default="text")
        tag = f"{TAG_PREFIX}{index:07}"
        tagged[tag] = {**document, key: tag}
    found = set(TAG.findall(render(list(tagged.values()))))
    for index, tag in enumerate(tagged):
        if tag not in found:
            raise ContentLost(f"it leaves out documents[{index}]; put the content in its `text`, or in a message")
