"""Images in chat messages: as the files that users send, and encoded for one model."""

from __future__ import annotations

import base64
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import groupby

from dsdpmodels._vision import MAX_FILE_BYTES, Detail
from dsdproto.registry import MAX_IMAGE_BYTES, MAX_IMAGES
from dsdproto.wire.messages import Image
from reference_nodes.errors import UsageError
from reference_nodes.text.request import Message

DETAILS: dict[str, Detail] = {"auto": "auto", "low": "auto", "high": "high", "original": "high"}
"""The encoder's setting for each of OpenAI's values."""
NO_URLS = "is a URL, and URLs are never fetched; send the image itself"


@dataclass(slots=True)
class ImageFile:
    """The bytes of an image file. Only the encoder's worker process decodes them."""

    data: bytes = field(repr=False)
    name: str
    """The request field or file name, for error messages."""
    detail: Detail = "auto"
    kind: str = "image"
    """The client's type of content part."""
    digest: bytes = field(init=False, repr=False)

    def __post_init__(self) -> None:
        """Raises ValueError, whose message continues a sentence that starts with the name."""
        if not self.data:
            raise ValueError("is empty")
        if len(self.data) > MAX_FILE_BYTES:
            raise ValueError(f"is larger than {MAX_FILE_BYTES // 10**6} MB; scale the image down")
        self.digest = sha256(self.data).digest()


@dataclass(frozen=True, slots=True)
class PromptImage:
    """An encoded image. Its ``tokens`` replace the chat template's ``marker``."""

    marker: str
    tokens: tuple[int, ...]
    tiles: tuple[Image, ...]
    """With their rows, and with positions relative to ``tokens``."""


Part = str | ImageFile | PromptImage


class Parts(tuple[Part, ...]):
    """The content of a user message or tool result that has images."""


def content_of(parts: Iterable[Part]) -> str | Parts:
    """Return a message's content, with adjacent texts joined by line breaks. Without images it is a string."""
    merged: list[Part] = []
    for is_text, run in groupby(parts, lambda part: isinstance(part, str)):
        group = list(run)
        merged += ["\n".join(map(str, group))] if is_text else group
    if all(isinstance(part, str) for part in merged):
        return "".join(map(str, merged))
    return Parts(merged)


def _parts_in(messages: Iterable[Message]) -> Iterator[Part]:
    for message in messages:
        if isinstance(content := message.get("content"), Parts):
            yield from content


def files_in(messages: Iterable[Message]) -> list[ImageFile]:
    """Return the images that are not encoded yet, in order."""
    return [part for part in _parts_in(messages) if isinstance(part, ImageFile)]


def images_in(messages: Iterable[Message]) -> list[PromptImage]:
    """Return the encoded images, in order."""
    return [part for part in _parts_in(messages) if isinstance(part, PromptImage)]


def replace_files(messages: Iterable[Message], replacements: Iterable[Part]) -> tuple[Message, ...]:
    """Return the messages with one of ``replacements`` for each result of :func:`files_in`."""
    remaining = iter(replacements)
    result = []
    for message in messages:
        if isinstance(content := message.get("content"), Parts):
            parts = [next(remaining) if isinstance(part, ImageFile) else part for part in content]
            message = {**message, "content": content_of(parts)}
        result.append(message)
    return tuple(result)


def without_images(message: Message) -> Message:
    if not isinstance(content := message.get("content"), Parts):
        return message
    return {**message, "content": "".join(part for part in content if isinstance(part, str))}


def num_image_tokens(images: Iterable[PromptImage]) -> int:
    return sum(len(image.tokens) for image in images)


def fit_contract(images: Iterable[PromptImage]) -> bool:
    """Return whether one contract can carry these images (clause IM-1)."""
    sizes = [tile.size for image in images for tile in image.tiles]
    return len(sizes) <= MAX_IMAGES and sum(sizes) <= MAX_IMAGE_BYTES


def is_url(text: str) -> bool:
    """Return whether the text refers to an image elsewhere, unlike base64 or a ``data:`` URL."""
    return ":" in text[:16] and text[:5].lower() != "data:"


def decode_inline(text: str) -> bytes:
    """Decode base64 or a ``data:`` URL. Raises ValueError, as :class:`ImageFile` does."""
    if is_url(text):
        raise ValueError(f"{NO_URLS}, in base64")
    if text[:5].lower() == "data:":
        text = text.partition(",")[2]
    try:
        # Command line tools wrap base64 in lines, and some libraries omit the padding.
        data = text.encode("ascii").translate(bytes.maketrans(b"-_", b"+/"), b" \r\n")
        return base64.b64decode(data + b"=" * (-len(data) % 4), validate=True)
    except ValueError:
        raise ValueError("is not valid base64") from None


def load_image(source: object, detail: str = "auto") -> ImageFile:
    """Read a local user's image from a path, bytes or a ``data:`` URL. Raises :class:`UsageError`."""
    if detail not in DETAILS:
        raise UsageError(f"the image detail is {detail!r}; use 'auto' or 'high'")
    name = "image"
    try:
        if isinstance(source, bytes | bytearray | memoryview):
            data = bytes(source)
        elif isinstance(source, str) and source.startswith("data:"):
            data = decode_inline(source)
        elif isinstance(source, str | os.PathLike):
            name = os.fsdecode(source)
            if "://" in name:
                raise ValueError(NO_URLS)
            with open(os.path.expanduser(name), "rb") as file:
                data = file.read(MAX_FILE_BYTES + 1)
        else:
            raise ValueError(f"must be a path or the bytes of a file, not {type(source).__name__}")
        return ImageFile(data, name, DETAILS[detail])
    except OSError as error:
        raise UsageError(f"cannot read the image {name:.200}: {error.strerror}") from error
    except ValueError as error:
        raise UsageError(f"{name:.200} {error}") from error
