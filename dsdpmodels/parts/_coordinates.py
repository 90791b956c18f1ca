"""Rotary coordinates and attention spans of the rows in a KV cache, where images change them (clause IM-8)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from dsdpmodels.base import BadRequest
from dsdproto._images import ImageToken

WIRE_DTYPE = np.dtype(">u4")
LOOKAHEAD = 3
"""The column after the three rotary axes (time, height, width): how many later positions a row attends to."""


class Coordinates:
    """The coordinates of each slot. They outlive a pass, because recurrent layers and new stages replay rows.

    :param grid: whether an image's rows rotate by their place in its grid (M-RoPE).
    :param bidirectional: whether an image's rows attend to the whole image in some layers.
    """

    def __init__(self, slots: int, grid: bool, bidirectional: bool) -> None:
        self.bidirectional = bidirectional
        self._mrope = grid
        # Axes are relative to the position, so text without images has only zeros.
        self._table = np.zeros((slots, 4), np.int32)
        self._next_offset = np.zeros(slots, np.int32)
        self._has_images = False

    def assign(self, tokens: Sequence[int], slots: Iterable[int], parents: Iterable[int]) -> None:
        """Derive the coordinates of new rows. Parents come first, and the row at position 0 is its own parent."""
        self._has_images = self._has_images or ImageToken in map(type, tokens)
        if not self._has_images:
            return
        for token, slot, parent in zip(tokens, slots, parents):
            offset = 0 if parent == slot else int(self._next_offset[parent])
            self._table[slot] = offset, offset, offset, 0
            if isinstance(token, ImageToken):
                image = token.image
                remaining = len(image.span) - 1 - token.index
                if self.bidirectional:
                    self._table[slot, LOOKAHEAD] = remaining
                if self._mrope:
                    self._table[slot, 1:LOOKAHEAD] += divmod(token.index, image.width)
                    # Time stands still within an image, and then advances by its longer side.
                    offset += -1 if remaining else max(image.height, image.width) - 1
            self._next_offset[slot] = offset

    def ahead(self, slot: int) -> int:
        """Return how many later positions the row in `slot` attends to."""
        return int(self._table[slot, LOOKAHEAD])

    def get(self, slots: np.ndarray, positions: np.ndarray) -> np.ndarray | None:
        """Return int32 [rows, 4], or None if all rows are causal and rotate by their position."""
        if not self._has_images:
            return None
        values: np.ndarray = self._table[slots]
        if not values.any():
            return None
        values[:, :LOOKAHEAD] += positions[:, None]
        return values

    def put(self, slots: np.ndarray, positions: np.ndarray, values: np.ndarray | None) -> None:
        """Store what `get` returned on another machine."""
        if values is not None:
            self._has_images = True
            self._table[slots] = values
            self._table[slots, :LOOKAHEAD] -= positions[:, None]
        elif self._has_images:
            self._table[slots] = 0

    def encode(self, slots: np.ndarray, positions: np.ndarray) -> bytes:
        """Return the rows' `LayersWork.coordinates`."""
        values = self.get(slots, positions)
        return b"" if values is None else values.astype(WIRE_DTYPE).tobytes()

    def decode(self, data: bytes, slots: Sequence[int], parents: Sequence[int], max_context: int) -> np.ndarray:
        """Validate a peer's `LayersWork.coordinates`, and return int32 [rows, 4]. Raises BadRequest."""
        size = 4 * WIRE_DTYPE.itemsize * len(slots)
        if len(data) != size or len(parents) != len(slots):
            raise BadRequest(
                f"got {len(data)} bytes of coordinates and {len(parents)} parents for {len(slots)} rows; "
                f"expected {size} bytes and one parent per row"
            )
        values = np.frombuffer(data, WIRE_DTYPE).reshape(-1, 4)
        if values.max() >= max_context:
            raise BadRequest(f"coordinate {values.max()} is beyond max_context {max_context}")
        ahead = values[:, LOOKAHEAD]
        if ahead.any() and not self.bidirectional:
            raise BadRequest("a row attends to later positions, but this model's attention is causal")
        for row in np.flatnonzero(ahead).tolist():
            if row + 1 == len(slots) or ahead[row + 1] != ahead[row] - 1 or parents[row + 1] != slots[row]:
                raise BadRequest(f"row {row} attends to {ahead[row]} later positions, which must be the next rows")
        return values.astype(np.int32)
