"""Parse the images of a request, in the formats of all APIs. No I/O: URLs and paths are never opened."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from reference_nodes.http._errors import invalid
from reference_nodes.http.fields import Fields, checked
from reference_nodes.text._images import DETAILS, ImageFile, decode_inline, files_in, is_url, replace_files
from reference_nodes.text.request import Request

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
        source.accept("media_type", "image/jpeg", "image/png", "image/gif", "image/webp")
        field = "url" if source.has("url") else "data"
    elif isinstance(part.left.get("image_url"), dict):
        source = part.options("image_url")
        detail = source.choose("detail", tuple(DETAILS), detail)
        field = "url"
    else:
        source = part
        field = "image_url"
    if source.has("file_id"):
        text = "is not supported: no files are stored here; send the image itself, in base64."
        raise invalid(source.name("file_id"), text, "unsupported_value")
    return _decode(source.need(field, str), source.name(field), detail, kind)


def read_image_list(message: Fields) -> list[ImageFile]:
    """Consume Ollama's ``images``. Raises :class:`ApiError`."""
    items = message.take("images", list) or []
    return [_decode(item, message.name(f"images[{index}]")) for index, item in enumerate(items)]


def _decode(value: object, name: str, detail: str = "auto", kind: str = "image") -> ImageFile:
    text = checked(value, str, name)
    try:
        return ImageFile(decode_inline(text), name, DETAILS[detail], kind)
    except ValueError as error:
        raise invalid(name, f"{error}.", "unsupported_value" if is_url(text) else "invalid_image") from error


def only_tools_have_images(request: Request) -> bool:
    return {message["role"] for message in request.messages if files_in([message])} == {"tool"}


def with_placeholders(request: Request, field_name: Callable[[str], str]) -> Request:
    """Replace each image by its type and report it as ignored, so that an agent can continue on a text-only model."""
    files = files_in(request.messages)
    ignored = [f"{field_name(file.name.partition('.')[0])}:{file.kind}" for file in files]
    messages = replace_files(request.messages, [f"[{file.kind}]" for file in files])
    return replace(request, messages=messages, ignored=(*request.ignored, *ignored))
