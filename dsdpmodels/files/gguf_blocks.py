"""Matrices of a GGUF file in their own blocks: what the own engine computes with, without a detour over bfloat16.

The products know two forms, of 32 weights each with d and m in half precision: d * q + m with q in four bits, and d * q
with q in eight. Q4_0, Q4_1, Q8_0 and `WHOLE` have them. Q4_K has the first, but for its scales' last bits. Any other
quantised matrix is given eight bits, which loses as little as bfloat16 does. The families of `_stacks`, and models
with four-bit layers, keep the other K-quants of three bits and more too.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING

import numpy as np

from dsdpmodels.base import UnsupportedModel

from ._k_quants import K_QUANTS
from ._weight_types import FLOATS
from ._weight_types import FOUR_BITS as FOUR_BITS
from .dense import FAMILIES
from .gguf_config import hf_name
from .layer_names import wanted
from .mapped import give_back
from .safetensors_files import Rounded, from_bf16

if TYPE_CHECKING:
    from .gguf_files import GgufFile

WHOLE = {"Q5_0": 22, "IQ4_NL": 18}
"""Other kinds whose weights are d times whole numbers of eight bits, with the size of a block, which begins with d."""
AT_ONCE = 1 << 22  # weights of a piece
BLOCK, SUPER_BLOCK = 32, 256  # weights of a row that share their scale, and the scale of their scales


class Blocks:
    """Some rows of a matrix, as they lie in the file."""

    def __init__(self, kind: str, data: np.ndarray, width: int, order: np.ndarray | None = None) -> None:
        """`kind`: as ggml names it; `data`: one row of the file's for each row of `width` weights; `order`: the rows
        that count, if not all do; they are taken out when they are needed.
        """
        self.kind, self.stored, self._order = kind, data, order
        self.shape, self.dtype = (len(data if order is None else order), width), kind

    def __getitem__(self, rows: slice | np.ndarray) -> Blocks:
        if self._order is None and isinstance(rows, slice):
            return Blocks(self.kind, self.stored[rows], self.shape[1])
        order = rows if self._order is None else self._order[rows]
        return Blocks(self.kind, self.stored, self.shape[1], np.asarray(order))

    @property
    def _data(self) -> np.ndarray:
        return self.stored if self._order is None else self.stored[self._order]

    def floats(self) -> np.ndarray:
        """float32 [rows, width]."""
        from gguf import GGMLQuantizationType, dequantize

        return np.asarray(dequantize(self._data, GGMLQuantizationType[self.kind]), np.float32).reshape(self.shape)

    @property
    def quantised(self) -> bool:
        """Whether these are blocks of integers with scales."""
        return self.kind not in FLOATS

    def four_bits(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Weights d * q + m: q uint8 [rows, width / 32, 32], d and m float16 [rows, width / 32]. For `FOUR_BITS`."""
        if self.kind == "Q4_K":
            return self._four_bits_of_k()
        scales = 2 if self.kind == "Q4_1" else 1
        blocks = self._in_blocks(BLOCK, 2 * scales + BLOCK // 2)
        step = _halves(blocks[..., :2])
        low = _halves(blocks[..., 2:4]) if scales == 2 else step * np.float16(-8)
        packed = blocks[..., 2 * scales :]
        return np.concatenate((packed & 15, packed >> 4), axis=-1), self._finite(step), self._finite(low)

    def _four_bits_of_k(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        from gguf.quants import Q4_K

        blocks = self._in_blocks(SUPER_BLOCK, 4 + Q4_K.K_SCALE_SIZE + SUPER_BLOCK // 2)
        steps, lows = Q4_K.get_scale_min(blocks[..., 4 : 4 + Q4_K.K_SCALE_SIZE].reshape(-1, Q4_K.K_SCALE_SIZE))
        groups = (self.shape[0], self.shape[1] // BLOCK)
        step = _halves(blocks[..., :2]).astype(np.float32)[..., None] * steps.reshape(*blocks.shape[:2], -1)
        low = _halves(blocks[..., 2:4]).astype(np.float32)[..., None] * lows.reshape(*blocks.shape[:2], -1)
        packed = blocks[..., 4 + Q4_K.K_SCALE_SIZE :].reshape(*blocks.shape[:2], -1, 1, BLOCK)
        q = np.concatenate((packed & 15, packed >> 4), axis=-2).reshape(*groups, BLOCK)
        return q, self._finite(_rounded(step).reshape(groups)), self._finite(_rounded(-low).reshape(groups))

    def k_quant(self) -> tuple[np.ndarray, np.ndarray]:
        """For `K_QUANTS`: q, uint8 [rows, width / 32, 32], and its scales, float16 [rows, width / 32, 2]."""
        kind, rows = K_QUANTS[self.kind], self.shape[0]
        with np.errstate(invalid="ignore"):  # what is no number is refused
            q, scales = kind.unpack(self._in_blocks(SUPER_BLOCK, kind.size).reshape(-1, kind.size))
        return q.reshape(rows, -1, BLOCK), self._finite(_rounded(scales)).reshape(rows, -1, 2)

    def eight_bits(self) -> tuple[np.ndarray, np.ndarray]:
        """Weights d * q: q int8 [rows, width / 32, 32], d float16 [rows, width / 32]. Others than Q8_0 and `WHOLE` are
        rounded.
        """
        if self.kind == "Q8_0":
            blocks = self._in_blocks(BLOCK, 2 + BLOCK)
            return blocks[..., 2:].view(np.int8), self._finite(_halves(blocks[..., :2]))
        groups = self.floats().reshape(self.shape[0], -1, BLOCK)
        if self.kind in WHOLE:
            step = self._finite(_halves(self._in_blocks(BLOCK, WHOLE[self.kind])[..., :2]))
        else:
            step = self._finite(_rounded(np.abs(groups).max(2) / 127))
        q = groups / np.where(step, step, 1)[..., None].astype(np.float32)
        return np.rint(q, out=q).clip(-128, 127).astype(np.int8), step

    def _in_blocks(self, weights: int, size: int) -> np.ndarray:
        """uint8 [rows, blocks, size]."""
        return np.asarray(self._data).reshape(self.shape[0], self.shape[1] // weights, size)

    def _finite(self, scales: np.ndarray) -> np.ndarray:
        if not np.isfinite(scales).all():
            raise UnsupportedModel(f"the file is damaged: among its {self.kind} weights is a scale that is no number")
        return scales

    def zeros(self) -> Blocks:
        """As many rows of the same kind, whose weights are 0."""
        return Blocks(self.kind, np.zeros((self.shape[0], *self.stored.shape[1:]), np.uint8), self.shape[1])

    def __array__(self, dtype: None = None, copy: bool | None = None) -> np.ndarray:
        """The bytes as they lie in the file."""
        return np.asarray(self._data)


def _halves(data: np.ndarray) -> np.ndarray:
    """Half-precision numbers of two bytes each, the last axis."""
    return data.copy().view(np.float16)[..., 0]


def _rounded(scales: np.ndarray) -> np.ndarray:
    with np.errstate(over="ignore"):  # what is infinite then is refused
        return scales.astype(np.float16)


Matrix = np.ndarray | Blocks | Rounded
"""[N, K]: bfloat16 bits (uint16), float32, a GGUF file's blocks, or floats that become bfloat16 bits"""


def leave(matrix: Matrix) -> None:
    """What was read of a matrix in a mapped file no longer counts as this process's memory."""
    give_back(matrix if isinstance(matrix, np.ndarray) else matrix.stored)


def pieces(matrix: Matrix) -> Iterator[Matrix]:
    """A tensor, some rows at a time; each piece is left when the next one is asked for."""
    if not matrix.shape:
        yield matrix
        return
    rows = max(1, AT_ONCE // max(1, math.prod(matrix.shape[1:])))
    for first in range(0, matrix.shape[0], rows):
        yield matrix[first : first + rows]
        leave(matrix[: first + rows])  # with pages that the system mapped around this piece


def floats(matrix: Matrix) -> np.ndarray:
    """A matrix, or some of its rows, as float32."""
    if isinstance(matrix, Blocks):
        return matrix.floats()
    bits = np.asarray(matrix)  # indexing a mapped file's array is slow
    return from_bf16(bits) if bits.dtype == np.uint16 else bits


def read_blocks(file: GgufFile, part: range | None = None) -> dict[str, Matrix] | None:
    """A model's tensors by Hugging Face name: matrices as `Blocks`, vectors float32, those of layers outside of `part`
    left out.

    None where no matrix of a layer is quantised: then the file's floats are read as any other's.
    """
    tensors: dict[str, Matrix] = {}
    quantised = False
    for tensor in file.tensors.values():
        name = hf_name(tensor.name, file.family)
        if name is None:
            continue
        shape = [int(size) for size in reversed(tensor.shape)]
        if len(shape) == 1:
            if wanted(name, part):
                tensors[name] = file.unpacked(tensor)
            continue
        matrix = Blocks(tensor.tensor_type.name, tensor.data.reshape(shape[0], -1), shape[1])
        if name.startswith("model.layers."):
            quantised |= matrix.quantised
        for projection, heads in (("q_proj", "num_attention_heads"), ("k_proj", "num_key_value_heads")):
            if name.endswith(f"{projection}.weight") and FAMILIES[file.family].interleaved:
                matrix = matrix[halved(shape[0], file.config[heads])]
        tensors[name] = matrix
    return tensors if quantised else None


def halved(rows: int, heads: int) -> np.ndarray:
    """The order of rows that Hugging Face has: the two halves that rope rotates together apart, not interleaved."""
    return np.arange(rows).reshape(heads, -1, 2).swapaxes(1, 2).reshape(-1)


def zeros_like(matrix: Matrix) -> Matrix:
    """A matrix of the same form that holds zeros."""
    return matrix.zeros() if isinstance(matrix, Blocks) else np.zeros_like(matrix)
