"""Apply fields that clients send in the wrong place, if their meaning is clear. No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from reference_nodes.http.parsers.attribution import without_attribution
from reference_nodes.http.parsers.fields import Fields, checked
from reference_nodes.http.parsers.image_parts import read_image_list
from reference_nodes.text.image_input import Parts, content_of, files_in, without_images
from reference_nodes.text.request import Message

SYSTEM_FIELDS = ("system", "system_prompt", "instructions")


def with_top_level_content(fields: Fields, messages: Sequence[Message]) -> tuple[Message, ...]:
    """Add a chat's top-level system prompt and images, unless its messages have them. Raises :class:`ApiError`."""
    result = list(messages)
    for name in SYSTEM_FIELDS:
        text = without_attribution(checked(fields.take_if(name, str) or "", str, name))
        if text and not any(each["role"] == "system" and each["content"] == text for each in result):
            result.insert(0, {"role": "system", "content": text})
    users = [index for index, message in enumerate(result) if message["role"] == "user"]
    if not users:
        return tuple(result)
    last = result[users[-1]]
    fields.accept("prompt", without_images(last)["content"])
    known = {file.digest for file in files_in(result) if file.error is None}
    if added := [file for file in read_image_list(fields) if file.digest not in known]:
        parts = last["content"] if isinstance(last["content"], Parts) else [last["content"]]
        result[users[-1]] = {**last, "content": content_of([*added, *parts])}
    return tuple(result)
