"""The limits, result and error of image encoding."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from dsdpmodels.base import ModelError
from dsdproto.wire.messages import Image

MAX_FILE_BYTES = 32_000_000
MAX_PIXELS = 80_000_000
MAX_ASPECT_RATIO = 200
DECODE_CPU_S = 20.0
DECODE_MEMORY_BYTES = 2 << 30

Detail = Literal["auto", "high"]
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
