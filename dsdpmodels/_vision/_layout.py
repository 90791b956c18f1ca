"""Scale and tile a picture as transformers' processors do.

llama.cpp pads and rounds differently, and has no token limit per image. With this module, both engines get the same
pixels, and give the same prompt.
"""

from __future__ import annotations

from math import ceil, floor, sqrt
from typing import NamedTuple

from PIL.Image import Image

from dsdproto.registry import MAX_IMAGE_ROWS

from ._base import Detail
from ._config import GEMMA4, QWEN, SMOLVLM, Geometry
from ._fine_detail import has_fine_detail

QWEN_ROWS = {"low": 256, "auto": 2304, "high": MAX_IMAGE_ROWS}
"""Limits on the tokens of a Qwen image. With "auto", a 1920 x 1200 screen keeps its resolution."""


class _Sizes(NamedTuple):
    """Each is (width, height) in pixels."""

    whole: tuple[int, int]
    """The tile with the whole picture."""
    split: tuple[int, int] = (0, 0)
    """SmolVLM: the copy that is cut into further tiles."""


def layout(picture: Image, geometry: Geometry, detail: Detail) -> list[str | Image]:
    """Return framing text and tiles in prompt order. A tile's sides are multiples of `geometry.cell`."""
    sizes = _sizes(picture, geometry, detail)
    if geometry.family == SMOLVLM:
        picture = picture.resize(_fit(*picture.size, geometry.longest_edge, 2), geometry.resample)
    if any(sizes.split):
        picture = picture.resize(sizes.split, geometry.resample)
    parts = [part if isinstance(part, str) else picture.crop(part) for part in _leading_parts(geometry, sizes)]
    return [*parts, picture.resize(sizes.whole, geometry.resample), geometry.family.end]


def outline(picture: Image, geometry: Geometry, detail: Detail) -> list[str | tuple[int, int]]:
    """Like `layout`, but with only each tile's (height, width) in rows."""
    sizes = _sizes(picture, geometry, detail)
    side = geometry.tile // geometry.cell
    width, height = (length // geometry.cell for length in sizes.whole)
    parts = [part if isinstance(part, str) else (side, side) for part in _leading_parts(geometry, sizes)]
    return [*parts, (height, width), geometry.family.end]


def _leading_parts(geometry: Geometry, sizes: _Sizes) -> list[str | tuple[int, int, int, int]]:
    """Return the text and the crop boxes that precede the whole picture."""
    family = geometry.family
    if not any(sizes.split):
        return [family.start]
    tile = geometry.tile
    parts: list[str | tuple[int, int, int, int]] = []
    text = ""
    for row, top in enumerate(range(0, sizes.split[1], tile), 1):
        for column, left in enumerate(range(0, sizes.split[0], tile), 1):
            parts += [f"{text}{family.end}<row_{row}_col_{column}>", (left, top, left + tile, top + tile)]
            text = ""
        text = "\n"
    return [*parts, f"\n\n{family.start}"]


def _sizes(picture: Image, geometry: Geometry, detail: Detail) -> _Sizes:
    if detail == "auto":
        low = _sizes(picture, geometry, "low")
        if not has_fine_detail(picture, max(picture.width / low.whole[0], picture.height / low.whole[1])):
            return low
    if geometry.family == QWEN:
        return _Sizes(_qwen_size(*picture.size, geometry, QWEN_ROWS[detail]))
    if geometry.family == GEMMA4:
        max_tokens = min(geometry.max_rows, Geometry.max_rows if detail == "low" else MAX_IMAGE_ROWS)
        return _Sizes(_gemma4_size(*picture.size, geometry.cell, max_tokens))
    tile = geometry.tile
    if geometry.family != SMOLVLM or detail == "low" or not geometry.split or geometry.longest_edge <= tile:
        return _Sizes((tile, tile))
    longest = geometry.longest_edge if detail == "high" else min(geometry.longest_edge, max(picture.size))
    scaled = _fit(*picture.size, geometry.longest_edge, 2)
    return _Sizes((tile, tile), _fit(*scaled, ceil(longest / tile) * tile, tile))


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
