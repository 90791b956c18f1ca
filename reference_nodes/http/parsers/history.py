"""Parse the ``messages`` of a chat request, tolerating fields that other servers have added to the history. No I/O.

Fields that describe earlier responses are accepted, since chat templates may use them. Fields that request an
unsupported feature are rejected by name.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any

from dsdpmodels.files._chat.normalize import match_results
from reference_nodes.http.base.errors import ApiError, invalid
from reference_nodes.http.base.spooled_body import discard_references
from reference_nodes.http.parsers.attribution import without_attribution
from reference_nodes.http.parsers.fields import Fields, checked
from reference_nodes.http.parsers.image_parts import (
    IMAGE_TYPES,
    check_current_images,
    is_inline_image,
    read_image_list,
    read_image_part,
)
from reference_nodes.http.parsers.misplaced import with_top_level_content
from reference_nodes.http.parsers.tools import read_call, read_calls
from reference_nodes.http.parsers.tracking import unwrap
from reference_nodes.http.parsers.unsupported import SUPPORTED_MEDIA, skip_content
from reference_nodes.request_error import RequestError
from reference_nodes.text.image_input import ImageFile, Part, content_of, current_question, files_in, replace_images
from reference_nodes.text.request import Message, ResponsePrefix

ROLES = {
    "system": "system", "developer": "system", "user": "user", "assistant": "assistant", "tool": "tool",
    "function": "tool", "thinking": "thinking",
}  # fmt: skip
"""Maps API roles to the roles that chat templates use. A ``thinking`` message becomes part of the next response."""
TEXT_PARTS = {"text": "text", "input_text": "text", "output_text": "text", "refusal": "refusal"}
"""Content part types that are text, and the field that holds the text."""
REASONING_PARTS = ("thinking", "reasoning", "redacted_thinking")
"""Content part types that hold the reasoning of an earlier response."""
CONTINUE_FIELDS = ("prefix", "partial")
"""Message fields that request continuation of that message."""
REASONING = ("reasoning_content", "reasoning", "thinking")
"""Message fields that hold the reasoning of an earlier response."""
ONLY_ATTRIBUTION = "only_attribution"
"""Marks a system message to drop. An empty one would replace the model's default system prompt."""


class _Unreadable(ImageFile):
    """An attachment that no model reads, such as a PDF. Like a damaged image, it fails only the current question."""


def read_messages(given: Sequence[object], where: str = "messages") -> tuple[Message, ...]:
    """Return messages with ``role``, ``content`` and other fields that templates may use. Raises :class:`ApiError`."""
    entries = [Fields(item, f"{where}[{number}]") for number, item in enumerate(given)]
    messages = [_message(entry, entry is entries[-1]) for entry in entries]
    check_current_images(messages)
    for entry in entries[: current_question(messages).start]:
        skip_content(entry)
    messages = list(map(_with_placeholders, entries, messages))
    messages = [each for each in messages if not each.pop(ONLY_ATTRIBUTION, False)] or messages
    return tuple(_with_names(_merge_reasoning(messages)))


def _with_placeholders(entry: Fields, message: dict[str, Any]) -> dict[str, Any]:
    """Replace and report a message's unreadable attachments. Rejecting them would block every later turn."""
    parts: list[Part] = list(files_in([message]))
    for index, part in enumerate(parts):
        if isinstance(part, _Unreadable):
            entry.report(f":{part.kind}")
            parts[index] = part.placeholder
    return dict(replace_images([message], parts)[0])


def read_conversation(fields: Fields) -> tuple[tuple[Message, ...], ResponsePrefix | None]:
    """Consume ``messages``, and split off the last one if it is to be continued. Raises :class:`ApiError`."""
    given = fields.need("messages", list)
    if not given:
        raise invalid("messages", "is empty.")
    messages = with_top_level_content(fields, read_messages(given))
    check_current_images(messages)
    if not (fields.take("continue_final_message", bool) or any(map(given[-1].get, CONTINUE_FIELDS))):
        return messages, None
    if fields.take("add_generation_prompt", bool):
        raise invalid("add_generation_prompt", "must be false when a message is continued.")
    last = messages[-1]
    if last["role"] != "assistant" or "tool_calls" in last or len(messages) == 1:
        text = "cannot be continued: it must be an assistant message without tool calls, after another message."
        raise invalid(f"messages[{len(given) - 1}]", text, "unsupported_value")
    prefix = ResponsePrefix(last["content"], last.get("reasoning_content", ""))
    return messages[:-1], prefix if prefix.text or prefix.reasoning else None


def _merge_reasoning(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Turn ``thinking`` messages, which Continue sends, into the reasoning of the assistant message that follows."""
    merged: list[dict[str, Any]] = []
    for is_reasoning, run in groupby(reversed(messages), lambda message: message["role"] == "thinking"):
        if not is_reasoning:
            merged += run
            continue
        if not merged or merged[-1]["role"] != "assistant":  # The response was interrupted.
            merged.append({"role": "assistant", "content": ""})
        texts = [merged[-1].get("reasoning_content"), *(message["content"] for message in run)]
        # A client may send the same reasoning in both places.
        merged[-1]["reasoning_content"] = "\n".join(dict.fromkeys(filter(None, reversed(texts))))
    return merged[::-1]


def _message(fields: Fields, is_last: bool) -> dict[str, Any]:
    role = fields.choose("role", tuple(ROLES), "")
    if not role:
        raise invalid(fields.name("role"), "is missing.", "missing_required_parameter")
    found: dict[str, Any] = {"role": ROLES[role]}
    if name := fields.take("name", str):
        found["name"] = name
    if role == "assistant":
        if calls := read_calls(fields.raw("tool_calls"), fields.name("tool_calls")):
            found["tool_calls"] = calls
        elif fields.has("function_call"):  # the legacy single-call format
            found["tool_calls"] = [read_call({"function": fields.raw("function_call")}, fields.name("function_call"))]
        if reasoning := next(filter(None, (fields.take_if(key, str) for key in REASONING)), None):
            found["reasoning_content"] = reasoning
        for key in REASONING:
            fields.accept(key, reasoning, "")
    elif role == "tool" and (call_id := fields.take("tool_call_id", str)):
        found["tool_call_id"] = call_id
    content = fields.raw("content")
    if content is None:
        content = fields.raw("refusal") or ""
        if role == "user":
            raise invalid(fields.name("content"), "is missing.", "missing_required_parameter")
    parts = _read_parts(content, fields.name("content"), found["role"])
    if found["role"] == "system" and parts:
        parts = [rest for part in parts if (rest := without_attribution(str(part))) is not None]
        found[ONLY_ATTRIBUTION] = not parts
    images = read_image_list(fields) if found["role"] in ("user", "tool") else []
    found["content"] = content_of([*images, *parts])
    for key in CONTINUE_FIELDS:
        if fields.raw(key) and not is_last:
            raise invalid(fields.name(key), "is only valid in the last message.", "unsupported_parameter")
    for key in ("images", "audio", "annotations"):
        fields.accept(key, [])
        if role == "assistant" and found["content"]:  # Another model produced them alongside its text.
            fields.ignore(key)
    return found


def _read_parts(value: object, name: str, role: str) -> list[Part]:
    if not isinstance(value, list):
        return [checked(value, str, name)]
    parts: list[Part] = []
    for number, item in enumerate(value):
        if isinstance(item, str):
            parts.append(checked(item, str, name))
            continue
        part = Fields(item, f"{name}[{number}]")
        kind = part.take("type", str) or "text"
        if kind in TEXT_PARTS:
            parts.append(part.need(TEXT_PARTS[kind], str))
            part.accept("annotations", [])
            part.accept("logprobs", [])
        elif is_text(item):
            parts += _source(part, kind, role)
        elif kind in REASONING_PARTS:
            part.skip(kind)
        else:
            parts.append(_attachment(part, kind, role))
    return parts


def _attachment(part: Fields, kind: str, role: str) -> Part:
    """Consume a content part that is not text. Raises :class:`ApiError` in a system prompt, which is not history."""
    if role in ("assistant", "thinking"):  # Another model generated it.
        part.skip(kind)
        return f"[{kind}]"
    error = invalid(part.name("type"), f"is {kind!r}; {SUPPORTED_MEDIA}", "unsupported_value")
    if role == "system":
        raise error
    if kind in IMAGE_TYPES and (role == "user" or is_inline_image(part.tracked)):
        try:
            return read_image_part(part, kind)
        except ApiError as malformed:
            error = malformed
    discard_references(unwrap(part.tracked))
    return _Unreadable(b"", part.where, kind=kind, error=RequestError(error.text, param=error.param, code=error.code))


def is_text(part: Mapping[str, Any]) -> bool:
    """Return whether a content part can be given to a text-only model."""
    kind, source = part.get("type") or "text", part.get("source")
    if kind == "document":
        return isinstance(source, Mapping) and source.get("type") in ("text", "content")
    return kind in (*TEXT_PARTS, "search_result")


def _source(part: Fields, kind: str, role: str) -> list[Part]:
    """Return the parts of an Anthropic document or search result: its title and context or source, then its content."""
    about = [part.take("title", str), part.take("context" if kind == "document" else "source", str)]
    inner = Fields(part.raw("source"), part.name("source")) if kind == "document" else part
    inner.accept("type", "text", "content")
    inner.accept("media_type", "text/plain")
    name = "data" if inner.has("data") else "content"
    return [*filter(None, about), *(_read_parts(inner.raw(name), inner.name(name), role) or [""])]


def _with_names(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Add the name and call id to each tool result. Clients often omit one, and templates may need either."""
    for index, (caller, number) in match_results(messages).items():
        call = messages[caller]["tool_calls"][number]
        messages[index].setdefault("name", call["function"]["name"])
        if "id" in call:
            messages[index].setdefault("tool_call_id", call["id"])
    return messages
