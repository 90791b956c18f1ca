"""Read the images of a conversation that was given to the Python client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from os import PathLike

from reference_nodes.errors import UsageError
from reference_nodes.request_error import RequestError
from reference_nodes.text.image_input import (
    DETAILS,
    ImageFile,
    Part,
    content_of,
    current_question,
    files_in,
    load_image,
)
from reference_nodes.text.request import Message

ImageSource = str | PathLike[str] | bytes
"""A path, a ``data:`` URL or the bytes of an image file."""


def with_images(messages: Sequence[Message], images: object, detail: str) -> tuple[Message, ...]:
    """Load the images that the messages name, and add ``images`` to the last one. Raises :class:`UsageError`."""
    added = _as_list(images)
    if added and not messages:
        raise UsageError("images need a message and the chat template, so they cannot be used with a raw prompt")
    last = len(messages) - 1
    loaded = tuple(_message(message, added if index == last else [], detail) for index, message in enumerate(messages))
    for file in files_in(loaded[index] for index in current_question(loaded)):
        if file.error is not None:
            raise UsageError(file.error.text)
    return loaded


def _load(source: object, detail: str) -> ImageFile:
    """Keep a file's error for later: one from an earlier turn may have been deleted since."""
    try:
        return load_image(source, detail)
    except UsageError as error:
        if detail not in DETAILS:
            raise
        return ImageFile(b"", "image", error=RequestError(str(error), code="invalid_image"))


def _from_message(source: object) -> object:
    """Refuse a path as a string. Messages may be JSON from a program's own users, who must not read its files."""
    if isinstance(source, str) and not source.startswith("data:"):
        raise UsageError(f"an image in a message must be a pathlib.Path, bytes or a data: URL, not {source!r:.80}")
    return source


def _as_list(value: object) -> list[object]:
    if value is None:
        return []
    return list(value) if isinstance(value, list | tuple) else [value]


def _message(message: Message, added: list[object], detail: str) -> Message:
    if not isinstance(message, Mapping):
        raise UsageError(f"a message is a mapping with `role` and `content`, not {message!r:.80}")
    sources = [*map(_from_message, _as_list(message.get("images"))), *added]
    parts = _as_list(message.get("content"))
    if not sources and not any(isinstance(part, Mapping) and "image" in str(part.get("type")) for part in parts):
        return message
    if message.get("role") not in ("user", "tool"):
        raise UsageError("only user messages and tool results can have images")
    content: list[Part] = [_load(source, detail) for source in sources]
    content += [_part(part, detail) for part in parts]
    others = {key: value for key, value in message.items() if key != "images"}
    return {**others, "content": content_of(content)}


def _part(part: object, detail: str) -> Part:
    match part:
        case str(text) | {"type": "text", "text": str(text)}:
            return text
        case {"type": "image", "image": source, **options}:
            return _load(_from_message(source), str(options.get("detail", detail)))
    forms = '{"type": "text", "text": ...} or {"type": "image", "image": ...}'
    raise UsageError(f"a content part is {forms}, not {part!r:.80}")
