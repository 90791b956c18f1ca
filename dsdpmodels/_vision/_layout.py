"""Scale and tile a picture as transformers' processors do.

llama.cpp pads and rounds differently, and has no token limit per image. With this module, both engines get the same
pixels, and give the same prompt.
"""

from __future__ import annotations

from math import ceil, floor, sqrt

from PIL.Image import Image

from dsdproto.registry import MAX_IMAGE_ROWS

from ._base import Detail
from ._config import GEMMA4, QWEN, SMOLVLM, Geometry

AUTO_ROWS = 256
"""Default limit on the tokens of a Qwen image. Each token covers a square of `geometry.cell` pixels per side."""


def layout(picture: Image, geometry: Geometry, detail: Detail) -> list[str | Image]:
    """Return framing text and tiles in prompt order. A tile's sides are multiples of `geometry.cell`."""
    family = geometry.family
    size = geometry.tile, geometry.tile
    parts: list[str | Image] = []
    text = ""
    if family == QWEN:
        size = _qwen_size(*picture.size, geometry, MAX_IMAGE_ROWS if detail == "high" else AUTO_ROWS)
    elif family == GEMMA4:
        max_tokens = min(geometry.max_rows, MAX_IMAGE_ROWS if detail == "high" else Geometry.max_rows)
        size = _gemma4_size(*picture.size, geometry.cell, max_tokens)
    elif family == SMOLVLM:
        tile = geometry.tile
        picture = picture.resize(_fit(*picture.size, geometry.longest_edge, 2), geometry.resample)
        if detail == "high" and geometry.split and geometry.longest_edge > tile:
            longest = ceil(geometry.longest_edge / tile) * tile
            picture = picture.resize(_fit(*picture.size, longest, tile), geometry.resample)
            for row, top in enumerate(range(0, picture.height, tile), 1):
                for column, left in enumerate(range(0, picture.width, tile), 1):
                    parts.append(f"{text}{family.end}<row_{row}_col_{column}>")
                    parts.append(picture.crop((left, top, left + tile, top + tile)))
                    text = ""
                text = "\n"
            text += "\n"
    return [*parts, text + family.start, picture.resize(size, geometry.resample), family.end]


def _fit(width: int, height: int, longest: int, multiple: int) -> tuple[int, int]:
    """Scale the longer side to `longest`, and round the other one up to a multiple."""
    ratio = width / height
    shorter = int(longest / ratio if width >= height else longest * ratio)
    shorter = max(1, ceil(shorter / multiple) * multiple)
    return (longest, shorter) if width >= height else (shorter, longest)


def _qwen_size(width: int, height: int, geometry: Geometry, max_tokens: int) -> tuple[int, int]:
    cell = geometry.cell
    max_pixels = min(geometry.max_pixels, max_tokens * cell**2)
    min_pixels = min(geometry.min_pixels, max_pixels)
    columns, rows = (round(side / cell) for side in (width, height))
    if columns * rows * cell**2 > max_pixels:
        shrink = sqrt(width * height / max_pixels)
        columns, rows = (max(1, floor(side / shrink / cell)) for side in (width, height))
    elif columns * rows * cell**2 < min_pixels:
        grow = sqrt(min_pixels / (width * height))
        columns, rows = (ceil(side * grow / cell) for side in (width, height))
    return columns * cell, rows * cell


def _gemma4_size(width: int, height: int, cell: int, max_tokens: int) -> tuple[int, int]:
    scale = sqrt(max_tokens * cell**2 / (width * height))
    columns, rows = (min(max_tokens, max(1, floor(scale * side / cell))) for side in (width, height))
    return columns * cell, rows * cell
