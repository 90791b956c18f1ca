"""Images in chat messages: as the files that users send, and encoded for one model."""

from __future__ import annotations

import base64
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import groupby

from dsdpmodels._vision import MAX_FILE_BYTES, Detail
from dsdproto.registry import MAX_IMAGE_BYTES, MAX_IMAGES
from dsdproto.wire.messages import Image
from reference_nodes.errors import UsageError
from reference_nodes.request_error import RequestError
from reference_nodes.text.request import Message

DETAILS: dict[str, Detail] = {"auto": "auto", "low": "low", "high": "high", "original": "high"}
"""The encoder's setting for each of OpenAI's values."""
NO_URLS = "is a URL, and URLs are never fetched; send the image itself"
TOO_LARGE = f"is larger than {MAX_FILE_BYTES // 10**6} MB; scale the image down"


@dataclass(slots=True)
class ImageFile:
    """The bytes of an image file. Only the encoder's worker process decodes them."""

    data: bytes | Callable[[], bytes] = field(repr=False)
    """The bytes, or a function that reads them."""
    name: str
    """The request field or file name, for error messages."""
    detail: Detail = "auto"
    kind: str = "image"
    """The client's type of content part."""
    error: RequestError | None = None
    """Why there are no bytes. That fails a request only if the image belongs to its current question."""
    typed_path: str = ""
    """The text in a message that attached the file. A text-only model gets that instead."""
    digest: bytes = field(default=b"", repr=False)

    def __post_init__(self) -> None:
        """Raises ValueError, whose message continues a sentence that starts with the name."""
        if self.error or self.digest:
            return
        data = self.read()
        if not data:
            raise ValueError("is empty")
        if len(data) > MAX_FILE_BYTES:
            raise ValueError(TOO_LARGE)
        self.digest = sha256(data).digest()

    @property
    def placeholder(self) -> str:
        """The text that a model gets if it cannot see the image."""
        return self.typed_path or f"[{self.kind}]"

    def read(self) -> bytes:
        """Return the bytes, which may block."""
        return self.data() if callable(self.data) else self.data


@dataclass(frozen=True, slots=True)
class PromptImage:
    """An image in a prompt. Its ``tokens`` replace the chat template's ``marker``."""

    marker: str
    tokens: tuple[int, ...]
    tiles: tuple[Image, ...]
    """With their rows, and with positions relative to ``tokens``."""
    pending: ImageFile | None = None
    """The file, if it is not encoded yet. The tiles then have their final shapes, but no rows."""


Part = str | ImageFile | PromptImage


class Parts(tuple[Part, ...]):
    """The content of a user message or tool result that has images."""


def content_of(parts: Iterable[Part], separator: str = "\n") -> str | Parts:
    """Return a message's content, with adjacent texts joined. Without images it is a string."""
    merged: list[Part] = []
    for is_text, run in groupby(parts, lambda part: isinstance(part, str)):
        group = list(run)
        merged += [separator.join(map(str, group))] if is_text else group
    if all(isinstance(part, str) for part in merged):
        return "".join(map(str, merged))
    return Parts(merged)


def _parts_in(messages: Iterable[Message]) -> Iterator[Part]:
    for message in messages:
        if isinstance(content := message.get("content"), Parts):
            yield from content


def files_in(messages: Iterable[Message]) -> list[ImageFile]:
    """Return the images that are not planned yet, in order."""
    return [part for part in _parts_in(messages) if isinstance(part, ImageFile)]


def images_in(messages: Iterable[Message]) -> list[PromptImage]:
    """Return the planned and encoded images, in order."""
    return [part for part in _parts_in(messages) if isinstance(part, PromptImage)]


def replace_images(messages: Iterable[Message], replacements: Iterable[Part]) -> tuple[Message, ...]:
    """Return the messages with one of ``replacements`` for each of their images."""
    remaining = iter(replacements)
    result = []
    for message in messages:
        if isinstance(content := message.get("content"), Parts):
            parts = [part if isinstance(part, str) else next(remaining) for part in content]
            is_one_line = any(file.typed_path for file in files_in([message]))
            message = {**message, "content": content_of(parts, "" if is_one_line else "\n")}
        result.append(message)
    return tuple(result)


def current_question(messages: Sequence[Message]) -> range:
    """Return the indices of the last user message, and of user messages without text directly before it.

    An earlier one with text may be a rejected message that the client keeps sending.
    """
    stop = max((index + 1 for index, message in enumerate(messages) if message.get("role") == "user"), default=0)
    start = max(stop - 1, 0)
    while start and messages[start - 1].get("role") == "user":
        if without_images(messages[start - 1]).get("content"):
            break
        start -= 1
    return range(start, stop)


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
        raise UsageError(f"the image detail is {detail!r}; use 'auto', 'low' or 'high'")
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
