"""Conversation rewrites, kept for backward compatibility. `ChatTemplate.render` selects its rewrites by probing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from . import adapt
from .normalize import Message as Message
from .normalize import calls_of, normalize

ID_LETTERS = adapt.SHORT_ID_LENGTH


def simplified_versions(messages: Sequence[Message]) -> Iterator[list[Message]]:
    """Yield progressively simpler versions of a conversation."""
    if not all(isinstance(message.get(key), str) for message in messages for key in ("role", "content")):
        return
    calls = with_plain_calls(messages)
    turns = with_alternating_roles(calls)
    last = list(messages)
    for version in (
        calls,
        turns,
        without_system(turns),
        without_system(with_alternating_roles(with_tools_as_text(messages))),
    ):
        if version != last:
            last = version
            yield version


def with_plain_calls(messages: Sequence[Message]) -> list[Message]:
    """Convert tool call arguments to objects, and call ids to nine alphanumeric characters."""
    return adapt.adapt(messages, [adapt.shorten_ids, adapt.arguments_as_objects])


def with_alternating_roles(messages: Sequence[Message]) -> list[Message]:
    """Merge adjacent messages of one role, and start with a user message."""
    return adapt.adapt(messages, [adapt.start_with_user, adapt.merge_repeated_roles])


def without_system(messages: Sequence[Message]) -> list[Message]:
    """Move system messages into user turns."""
    moved = [{**message, "role": "user"} if message["role"] == "system" else message for message in messages]
    return with_alternating_roles(moved) if moved != list(messages) else moved


def with_tools_as_text(messages: Sequence[Message]) -> list[Message]:
    """Write tool calls and results as text."""
    if not any(calls_of(message) or message.get("role") == "tool" for message in messages):
        return list(messages)
    return with_alternating_roles(adapt.adapt(normalize(messages), [adapt.results_as_text, adapt.calls_as_text]))
