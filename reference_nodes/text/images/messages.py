"""Convert between an encoder's results and ENCODED messages (spec/encoding.md). No I/O."""

from __future__ import annotations

from dsdpmodels._vision import Detail, ImageOutline
from dsdproto._images import digest_of, in_range
from dsdproto.errors import PeerError
from dsdproto.registry import MAX_IMAGE_BYTES, MAX_IMAGE_ROWS, ErrorCode
from dsdproto.wire.messages import Encoded, Image, LayoutPart
from reference_nodes.text.image_input import PromptImage

DETAILS: tuple[Detail, ...] = ("low", "auto", "high")
"""In the order of their numbers on the wire."""


def to_message(result: PromptImage | ImageOutline) -> Encoded:
    if isinstance(result, PromptImage):
        return Encoded(marker=result.marker, hidden=result.tiles[0].hidden, prompt=result.tokens, images=result.tiles)
    layouts = []
    for number, detail in enumerate(DETAILS):
        for part in result.parts[detail]:
            text, height, width = (part, 0, 0) if isinstance(part, str) else ("", *part)
            layouts.append(LayoutPart(detail=number, text=text, height=height, width=width))
    return Encoded(marker=result.marker, hidden=result.hidden, layouts=tuple(layouts))


def read_outline(message: Encoded) -> ImageOutline:
    """Raises PeerError unless each detail has a tile, and all tiles have a valid size."""
    parts: dict[Detail, list[str | tuple[int, int]]] = {detail: [] for detail in DETAILS}
    for part in message.layouts:
        parts[DETAILS[part.detail]].append((part.height, part.width) if part.height else part.text)
    tiles = [part for part in message.layouts if part.height]
    has_all = len({tile.detail for tile in tiles}) == len(DETAILS)
    if not (message.marker and has_all and all(0 < tile.height * tile.width <= MAX_IMAGE_ROWS for tile in tiles)):
        raise _invalid("layouts")
    return ImageOutline(parts, message.hidden, message.marker)


def check_tiles(message: Encoded, vocabulary_size: int) -> None:
    """Raise PeerError unless the tokens and images can be part of a contract."""
    tokens = message.prompt or ()
    end = 0
    for tile in message.images:
        if tile.position < end or len(tile.span) > MAX_IMAGE_ROWS:
            raise _invalid("images")
        end = tile.span.stop
    if not 0 < end <= len(tokens) or sum(tile.size for tile in message.images) > MAX_IMAGE_BYTES:
        raise _invalid("images")
    if not message.marker or max(tokens) >= vocabulary_size:
        raise _invalid("tokens")


def check_rows(tile: Image, rows: bytes) -> None:
    """Raise PeerError for rows that a verifier would refuse (clause IM-4)."""
    if digest_of(tile.height, tile.width, tile.hidden, rows) != tile.digest or not in_range(rows):
        raise _invalid("rows")


def _invalid(what: str) -> PeerError:
    return PeerError(ErrorCode.MESSAGE_INVALID, "EN-2", f"the encoder sent invalid {what}")
