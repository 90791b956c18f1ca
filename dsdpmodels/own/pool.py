"""The pool of keys and values: what some neighbouring slots hold, of all layers and heads, lies in one place.

So memory is taken as slots are used. With an array for each head, the first positions would take up a large page of
each, two megabytes: gigabytes in a pool for many sessions.
"""

from __future__ import annotations

import numpy as np

from dsdpmodels.base import ModelError

from .jit import aligned

BLOCK = 256
"""Slots whose keys lie side by side. With 64, attention of sixteen rows takes 3 % longer; with more, no less time."""
MOST = 1 << 31
"""places that 32 bits count"""


class Pool:
    """Room for `slots` positions.

    The kernels see rows of `dim` numbers: a slot's place among them, and the next head's `block` places further on.
    """

    def __init__(self, layers: int, heads: int, dim: int, slots: int, cell: type) -> None:
        """`cell`: type of a number. Raises ModelError for more slots than have places."""
        self.block = BLOCK
        """places from one head's rows to the next one's"""
        planes = layers * 2 * heads + 1  # an odd number: a head's pages then take turns in the processor's cache
        if slots > (most := MOST // planes // BLOCK * BLOCK):
            raise ModelError(f"a cache of {slots} positions; the own engine has room for {most} of this model")
        room = aligned((-(-slots // BLOCK), planes, BLOCK, dim), cell)
        self.cell = np.dtype(cell).newbyteorder("<")
        """of a number, as it goes to other machines"""
        self._cells = room[:, :-1].reshape(len(room), layers, 2, heads, BLOCK, dim)
        number = np.arange(slots, dtype=np.int32)
        self.places = number % BLOCK + number // BLOCK * np.int32(planes * BLOCK)
        """by slot, int32"""

    def addresses(self, layer: int) -> tuple[int, int]:
        """Where a layer's keys and its values begin."""
        keys, values = self._cells[0, layer]
        return keys.ctypes.data, values.ctypes.data

    def state(self, slots: np.ndarray) -> np.ndarray:
        """Keys and values in some slots: [layers, 2, heads, len(slots), dim], a copy."""
        found = self._cells[slots // self.block, :, :, :, slots % self.block]
        return np.ascontiguousarray(np.moveaxis(found, 0, 3))

    def put_state(self, slots: np.ndarray, state: np.ndarray) -> None:
        """The reverse. A state of fewer layers is that of the last ones."""
        self._cells[slots // self.block, -len(state) :, :, :, slots % self.block] = np.moveaxis(state, 3, 0)
