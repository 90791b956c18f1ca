"""The limits, result and error of image encoding."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from dsdpmodels.base import ModelError
from dsdproto.wire.messages import Image

GPU_BUFFER_BYTES = 1 << 28
"""Estimated GPU memory of an encoder, without its weights."""
MAX_FILE_BYTES = 32_000_000
MAX_PIXELS = 80_000_000
MAX_JPEG_PIXELS = 250_000_000
"""Higher, because a JPEG file is decoded at a reduced scale."""
MAX_ASPECT_RATIO = 200
DECODE_CPU_S = 20.0
DECODE_MEMORY_BYTES = 2 << 30

Detail = Literal["low", "auto", "high"]
Reason = Literal["unsupported_model", "missing_extra", "invalid_image", "too_large", "failed"]


class ImageError(ModelError):
    """An image cannot be encoded. The message says what to do."""

    def __init__(self, message: str, reason: Reason = "failed") -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True)
class EncodedImage:
    """What stands for one picture in a prompt."""

    tokens: tuple[int, ...]
    """Framing tokens and placeholders."""
    images: tuple[Image, ...]
    """One per tile, with its rows attached. Positions are relative to `tokens`."""


@dataclass(frozen=True)
class ImageOutline:
    """The shape of an image in a prompt, which is known without running the encoder."""

    parts: dict[Detail, list[str | tuple[int, int]]]
    """For each detail: framing text, and the (height, width) of tiles in rows."""
    hidden: int
    """Values in each row."""
    marker: str
    """What the chat template writes for the image."""
