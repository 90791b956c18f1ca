"""Access one layer's tensors by short name, checking each against the shape that the configuration requires."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from dsdpmodels.files.gguf_blocks import Matrix, floats
from dsdpmodels.files.safetensors_files import Rounded
from dsdpmodels.own.layers import tensor


class Tensors:
    """One layer's tensors. Every method raises UnsupportedModel for a tensor that is missing or has another shape."""

    def __init__(self, weights: Mapping[str, Matrix], prefix: str, centred: bool) -> None:
        """`prefix` is the common start of the names. `centred` means that norm weights are stored minus 1."""
        self._weights, self._prefix, self._centred = weights, prefix, centred

    def __contains__(self, name: str) -> bool:
        return self._prefix + name in self._weights

    def matrix(self, name: str, rows: int, depth: int) -> list[Matrix]:
        """Return a tensor as the only part of a packed matrix. Reads no tensor data."""
        return [tensor(self._weights, self._prefix + name, rows, depth)]

    def numbers(self, name: str, *shape: int) -> np.ndarray:
        """Return a float32 copy of a tensor."""
        return np.array(floats(tensor(self._weights, self._prefix + name, *shape)), np.float32)

    def norm(self, name: str, size: int) -> np.ndarray:
        """Return a norm's effective scale, float32 [size]."""
        return self.numbers(name, size) + np.float32(self._centred)

    def alternating(self, name: str, pairs: int, rows: int, depth: int) -> tuple[Sequence[Matrix], Sequence[Matrix]]:
        """Split a tensor that interleaves two matrices, `rows` at a time, into their parts. Reads no tensor data."""
        (both,) = self.matrix(name, 2 * pairs * rows, depth)
        turns = [slice(first, first + rows) for first in range(0, 2 * pairs * rows, rows)]
        parts = [Rounded(both.stored[turn]) if isinstance(both, Rounded) else both[turn] for turn in turns]
        return parts[::2], parts[1::2]
