"""Access a model's tensors by name, checking each against the shape that the configuration requires."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import accumulate, pairwise

import numpy as np

from dsdpmodels.base import UnsupportedModel

from ._gguf.blocks import Blocks, Matrix, floats
from .safetensors_files import Rounded

Parts = Sequence[Matrix]
"""One matrix, as parts that are stacked vertically when it is packed."""


def is_matrix(value: Matrix) -> bool:
    """Return whether a tensor holds floats in a form that can be packed."""
    return isinstance(value, Blocks) or value.dtype in (np.uint16, np.float32)


def tensor(weights: Mapping[str, Matrix], name: str, *expected: int) -> Matrix:
    """Return a model's tensor. Raises UnsupportedModel if it is missing or has another shape."""
    value = weights.get(name)
    if value is None or value.shape != expected or not is_matrix(value):
        found = "missing" if value is None else f"{value.dtype} {list(value.shape)}"
        raise UnsupportedModel(f"tensor {name}: {found}, expected floats {list(expected)}")
    return value


def rows_of(matrix: Matrix, rows: slice) -> Matrix:
    """Return some rows of a matrix, without reading them."""
    return Rounded(matrix.stored[rows]) if isinstance(matrix, Rounded) else matrix[rows]


def transposed(matrix: Matrix) -> Matrix:
    """Return the transpose of a matrix from a safetensors file, without reading it."""
    if isinstance(matrix, Blocks):
        raise UnsupportedModel(f"a transposed matrix cannot have the type {matrix.kind}")
    return Rounded(matrix.stored.T) if isinstance(matrix, Rounded) else matrix.T


class Tensors:
    """One layer's tensors. Every method raises UnsupportedModel for a tensor that is missing or has another shape."""

    def __init__(self, weights: Mapping[str, Matrix], prefix: str, centred: bool) -> None:
        """`prefix` is the common start of the names. `centred` means that norm weights are stored minus 1."""
        self._weights = weights
        self._prefix = prefix
        self._centred = centred

    def __contains__(self, name: str) -> bool:
        return self._prefix + name in self._weights

    def _get(self, name: str, *shape: int) -> Matrix:
        return tensor(self._weights, self._prefix + name, *shape)

    def ignore(self, *names: str) -> None:
        """Declare that files may have these tensors, although the model never uses them."""

    def matrix(self, name: str, rows: int, depth: int) -> list[Matrix]:
        """Return a tensor as the only part of a packed matrix. Reads no tensor data."""
        return [self._get(name, rows, depth)]

    def numbers(self, name: str, *shape: int) -> np.ndarray:
        """Return a float32 copy of a tensor."""
        return np.array(floats(self._get(name, *shape)), np.float32)

    def norm(self, name: str, size: int) -> np.ndarray:
        """Return a norm's effective scale, float32 [size]."""
        return self.numbers(name, size) + np.float32(self._centred)

    def split(self, name: str, sizes: Sequence[int], depth: int) -> list[Matrix]:
        """Split a fused tensor into consecutive matrices with `sizes` rows. Reads no tensor data."""
        fused = self._get(name, sum(sizes), depth)
        return [rows_of(fused, slice(*bounds)) for bounds in pairwise([0, *accumulate(sizes)])]

    def alternating(self, name: str, pairs: int, rows: int, depth: int) -> tuple[Parts, Parts]:
        """Split a tensor that interleaves two matrices, `rows` at a time, into their parts. Reads no tensor data."""
        parts = self.split(name, [rows] * 2 * pairs, depth)
        return parts[::2], parts[1::2]


class DryRun(Tensors):
    """Records which tensors are asked for, and returns zeros. It needs only the names of a file's tensors."""

    def __init__(self, names: Collection[str], prefix: str, used: set[str]) -> None:
        """The full name of every tensor that is read or ignored is added to `used`."""
        super().__init__({}, prefix, centred=False)
        self._names = names
        self._used = used

    def __contains__(self, name: str) -> bool:
        return self._prefix + name in self._names

    def _get(self, name: str, *shape: int) -> Matrix:
        self.ignore(name)
        return np.broadcast_to(np.float32(0), shape)

    def ignore(self, *names: str) -> None:
        self._used.update(self._prefix + name for name in names)
