"""What a tab fetches: a manifest, one of two modules, and the pieces of their memory."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from dsdpmodels.base import ModelError

KINDS = ("relaxed", "plain")
"""Of modules, the faster first. A browser without relaxed SIMD refuses a whole module for one such instruction."""
MOST_BYTES = 250_000_000
"""Of memory in the tab, KV cache included. Phones end a tab that takes about twice as much, without a word."""
PIECE = 4 << 20
"""Bytes that a tab fetches and keeps at a time."""


class Unfit(ModelError):
    """A model that is not offered to browsers. The message is a sentence for a guest, and names no path."""


@dataclass(frozen=True, eq=False)
class Image:
    """A draft model as `image_of` makes it."""

    manifest: Mapping[str, Any]
    """For JSON. `name`; `digest`, hex, of pieces, kernels and all other fields; `bytes` of all pieces, and of one
    `piece`; `positions` of the KV cache; `vocabulary` with `size` and `digest`. The rest is for `draft-engine.js`."""
    _pieces: list[np.ndarray] = field(repr=False)
    _modules: Mapping[str, Callable[[], bytes]] = field(repr=False)

    def piece(self, number: int) -> bytes:
        """From 0; the last one may be shorter. Raises IndexError."""
        if not 0 <= number < len(self._pieces):
            raise IndexError(f"{self.manifest['name']} has pieces 0 to {len(self._pieces) - 1}, not {number}")
        return self._pieces[number].tobytes()

    def module(self, kind: str) -> bytes:
        """WebAssembly of one of `KINDS`. The first call compiles it, for a second or two. Raises KeyError."""
        return self._modules[kind]()


def checksum(piece: np.ndarray) -> int:
    """Of bytes, four at a time: each word times an odd number of its own, summed in 32 bits.

    It finds what a browser's storage has damaged, in a tenth of the time that a CRC takes in JavaScript.
    """
    words = piece.view("<u4")
    return int((words * np.arange(1, 2 * len(words), 2, dtype=np.uint32)).sum(dtype=np.uint32))
