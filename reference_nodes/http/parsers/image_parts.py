"""Parse the images of a request, in the formats of all APIs. No I/O: URLs and paths are never opened."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from reference_nodes.http.base.errors import from_request_error
from reference_nodes.http.base.spooled_body import claim_image
from reference_nodes.http.parsers.fields import Fields, checked
from reference_nodes.request_error import RequestError
from reference_nodes.text.image_input import (
    DETAILS,
    ImageFile,
    current_question,
    decode_inline,
    files_in,
    is_url,
    replace_images,
)
from reference_nodes.text.request import Message, Request

IMAGE_TYPES = ("image_url", "input_image", "image")
"""The type of an image part in Chat Completions, Responses and Messages."""


def is_inline_image(part: Mapping[str, Any]) -> bool:
    """Return whether a content part contains an image, rather than a reference to one."""
    source = part.get("source") or part.get("image_url")
    if isinstance(source, Mapping):
        source = source.get("data") or source.get("url")
    return part.get("type") in IMAGE_TYPES and isinstance(source, str) and not is_url(source)


def read_image_part(part: Fields, kind: str) -> ImageFile:
    """Consume a content part of one of the :data:`IMAGE_TYPES`. Raises :class:`ApiError`."""
    detail = part.choose("detail", tuple(DETAILS), "auto")
    if kind == "image":
        source = Fields(part.need("source", dict), part.name("source"))
        source.accept("type", "base64")
        # The decoder detects the format, whichever of these the client names.
        source.accept("media_type", "image/jpeg", "image/png", "image/gif", "image/webp", "image/avif")
        field = "url" if source.has("url") else "data"
    elif isinstance(part.left.get("image_url"), dict):
        source = part.options("image_url")
        detail = source.choose("detail", tuple(DETAILS), detail)
        field = "url"
    else:
        source = part
        field = "image_url"
    if source.has("file_id"):
        source.discard("file_id", "type", field)
        text = "is not supported: no files are stored here; send the image itself, in base64"
        return _unreadable(source.name("file_id"), kind, text, "unsupported_value")
    return _decode(source.need(field, str), source.name(field), detail, kind)


def read_image_list(message: Fields) -> list[ImageFile]:
    """Consume Ollama's ``images``. Raises :class:`ApiError`."""
    message.accept("images", "", {}, False, 0)
    items = message.take("images", list) or []
    return [_decode(item, message.name(f"images[{index}]")) for index, item in enumerate(items)]


def _decode(value: object, name: str, detail: str = "auto", kind: str = "image") -> ImageFile:
    text = checked(value, str, name)
    try:
        return ImageFile(claim_image(text) or decode_inline(text), name, DETAILS[detail], kind)
    except ValueError as error:
        return _unreadable(name, kind, str(error), "unsupported_value" if is_url(text) else "invalid_image")


def _unreadable(name: str, kind: str, problem: str, code: str) -> ImageFile:
    return ImageFile(b"", name, kind=kind, error=RequestError(f"`{name}` {problem}.", param=name, code=code))


def check_current_images(messages: Sequence[Message]) -> None:
    """Raise :class:`ApiError` for an unreadable image in the current question, before a model is loaded for it."""
    for file in files_in(messages[index] for index in current_question(messages)):
        if file.error is not None:
            raise from_request_error(file.error)


def with_default_detail(request: Request, detail: str) -> Request:
    """Apply the server's setting to the images whose detail is ``auto``."""
    files = files_in(request.messages)
    changed = [replace(file, detail=DETAILS[detail]) if file.detail == "auto" else file for file in files]
    return replace(request, messages=replace_images(request.messages, changed))
