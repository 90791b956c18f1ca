"""GGUF matrices in their quantized blocks, which the built-in engine uses without converting them to bfloat16.

The matmul kernels support two formats, both with 32 weights per block and float16 d and m: d * q + m with 4-bit q, and
d * q with 8-bit q. Q4_0, Q4_1, Q8_0 and `INT8_EXACT` types convert exactly. Q4_K fits the first, except for the last
bits of its scales. Any other quantized matrix is requantized to 8 bits, which loses as little as bfloat16. The families
in `_families`, and models with 4-bit layers, also keep the other K-quants of 3 bits or more. The former keep MXFP4,
and the `COMPACT_BITS` types if widening them would take much memory.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._mmap import release_pages
from dsdpmodels.files.dense import FAMILIES, hf_name
from dsdpmodels.files.layer_names import needs_tensor
from dsdpmodels.files.safetensors_files import Rounded, from_bf16

from .k_quants import K_QUANTS, unpack_iq4_nl, unpack_iq4_xs, unpack_q5
from .weight_types import FIVE_BITS, FLOATS

if TYPE_CHECKING:
    from .reader import Tensor

INT8_EXACT = {"Q5_0": 22, "IQ4_NL": 18}
"""Other types whose weights are d times an 8-bit integer, with their block size in bytes. A block starts with d."""
CHUNK_WEIGHTS = 1 << 22  # weights per chunk in `row_chunks`
BLOCK, SUPER_BLOCK = 32, 256  # weights of a row that share a scale, and that share a second-level scale


class Blocks:
    """Rows of a matrix, in the file's storage format."""

    def __init__(self, kind: str, data: np.ndarray, width: int, order: np.ndarray | None = None) -> None:
        """`kind`: the ggml type name. `data`: one stored row per row of `width` weights. `order`: the indices of the
        selected rows (None: all), which are gathered lazily.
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
        """Return the weights as float32 [rows, width]."""
        from gguf import GGMLQuantizationType, dequantize

        return np.asarray(dequantize(self._data, GGMLQuantizationType[self.kind]), np.float32).reshape(self.shape)

    @property
    def quantised(self) -> bool:
        """Whether these are blocks of integers with scales."""
        return self.kind not in FLOATS

    def four_bits(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Unpack a `FOUR_BITS` type to d * q + m: q uint8 [rows, width / 32, 32], d, m float16 [rows, width / 32]."""
        if self.kind == "Q4_K":
            return self._four_bits_of_k()
        scales = 2 if self.kind == "Q4_1" else 1
        blocks = self._in_blocks(BLOCK, 2 * scales + BLOCK // 2)
        step = _as_float16(blocks[..., :2])
        low = _as_float16(blocks[..., 2:4]) if scales == 2 else step * np.float16(-8)
        packed = blocks[..., 2 * scales :]
        return np.concatenate((packed & 15, packed >> 4), axis=-1), self._finite(step), self._finite(low)

    def _four_bits_of_k(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        from gguf.quants import Q4_K

        blocks = self._in_blocks(SUPER_BLOCK, 4 + Q4_K.K_SCALE_SIZE + SUPER_BLOCK // 2)
        steps, lows = Q4_K.get_scale_min(blocks[..., 4 : 4 + Q4_K.K_SCALE_SIZE].reshape(-1, Q4_K.K_SCALE_SIZE))
        groups = (self.shape[0], self.shape[1] // BLOCK)
        step = _as_float16(blocks[..., :2]).astype(np.float32)[..., None] * steps.reshape(*blocks.shape[:2], -1)
        low = _as_float16(blocks[..., 2:4]).astype(np.float32)[..., None] * lows.reshape(*blocks.shape[:2], -1)
        packed = blocks[..., 4 + Q4_K.K_SCALE_SIZE :].reshape(*blocks.shape[:2], -1, 1, BLOCK)
        q = np.concatenate((packed & 15, packed >> 4), axis=-2).reshape(*groups, BLOCK)
        return q, self._finite(_rounded(step).reshape(groups)), self._finite(_rounded(-low).reshape(groups))

    def k_quant(self) -> tuple[np.ndarray, np.ndarray]:
        """Unpack a `K_QUANTS` or `FIVE_BITS` type to q, uint8 [rows, blocks, 32], and float16 [rows, blocks, 2]."""
        rows = self.shape[0]
        with np.errstate(invalid="ignore"):  # NaN is rejected below
            if self.kind in FIVE_BITS:
                q, scales = unpack_q5(self._flat_blocks(BLOCK), has_offset=self.kind == "Q5_1")
            else:
                q, scales = K_QUANTS[self.kind].unpack(self._flat_blocks(SUPER_BLOCK))
        return q.reshape(rows, -1, BLOCK), self._finite(_rounded(scales)).reshape(rows, -1, 2)

    def iq4(self) -> tuple[np.ndarray, np.ndarray]:
        """Unpack an `IQ4` type to codes, uint8 [rows, width / 32, 32], and scales, float16 [rows, width / 32]."""
        rows = self.shape[0]
        with np.errstate(invalid="ignore"):  # NaN is rejected below
            if self.kind == "IQ4_NL":
                codes, scales = unpack_iq4_nl(self._flat_blocks(BLOCK))
            else:
                codes, scales = unpack_iq4_xs(self._flat_blocks(SUPER_BLOCK))
        return codes.reshape(rows, -1, BLOCK), self._finite(_rounded(scales)).reshape(rows, -1)

    def mxfp4(self) -> tuple[np.ndarray, np.ndarray]:
        """Unpack MXFP4 to codes, uint8 [rows, width / 32, 32], and biased exponents, uint8 [rows, width / 32]."""
        blocks = self._in_blocks(BLOCK, 1 + BLOCK // 2)
        if (blocks[..., 0] == 255).any():
            raise UnsupportedModel("the file is damaged: its MXFP4 weights have a scale that is NaN")
        return np.concatenate((blocks[..., 1:] & 15, blocks[..., 1:] >> 4), axis=-1), blocks[..., 0]

    def eight_bits(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the weights as d * q: q int8 [rows, width / 32, 32], d float16 [rows, width / 32].

        Types other than Q8_0 and those in `INT8_EXACT` are rounded.
        """
        if self.kind == "Q8_0":
            blocks = self._in_blocks(BLOCK, 2 + BLOCK)
            return blocks[..., 2:].view(np.int8), self._finite(_as_float16(blocks[..., :2]))
        groups = self.floats().reshape(self.shape[0], -1, BLOCK)
        if self.kind in INT8_EXACT:
            step = self._finite(_as_float16(self._in_blocks(BLOCK, INT8_EXACT[self.kind])[..., :2]))
        else:
            step = self._finite(_rounded(np.abs(groups).max(2) / 127))
        q = groups / np.where(step, step, 1)[..., None].astype(np.float32)
        return np.rint(q, out=q).clip(-128, 127).astype(np.int8), step

    def _in_blocks(self, weights: int, size: int) -> np.ndarray:
        """Return the data as uint8 [rows, blocks, size]."""
        return np.asarray(self._data).reshape(self.shape[0], self.shape[1] // weights, size)

    def _flat_blocks(self, weights: int) -> np.ndarray:
        """Return the data as uint8 [blocks, bytes], for blocks of so many weights."""
        return np.asarray(self._data).reshape(math.prod(self.shape) // weights, -1)

    def _finite(self, scales: np.ndarray) -> np.ndarray:
        if not np.isfinite(scales).all():
            raise UnsupportedModel(f"the file is damaged: its {self.kind} weights have a scale that is NaN or infinite")
        return scales

    def zeros(self) -> Blocks:
        """Return an all-zero matrix of the same shape and type."""
        return Blocks(self.kind, np.zeros((self.shape[0], *self.stored.shape[1:]), np.uint8), self.shape[1])

    def __array__(self, dtype: None = None, copy: bool | None = None) -> np.ndarray:
        """Return the bytes as stored in the file."""
        return np.asarray(self._data)


def _as_float16(data: np.ndarray) -> np.ndarray:
    """Reinterpret the last axis, of two bytes, as float16."""
    return data.copy().view(np.float16)[..., 0]


def _rounded(scales: np.ndarray) -> np.ndarray:
    with np.errstate(over="ignore"):  # the caller rejects infinities
        return scales.astype(np.float16)


Matrix = np.ndarray | Blocks | Rounded
"""A matrix [N, K]: bfloat16 bits (uint16), float32, GGUF blocks, or floats that are rounded to bfloat16 on access."""


def release_matrix(matrix: Matrix) -> None:
    """Release the pages of a memory-mapped matrix, so that they no longer count as this process's memory."""
    release_pages(matrix if isinstance(matrix, np.ndarray) else matrix.stored)


def row_chunks(matrix: Matrix) -> Iterator[Matrix]:
    """Yield a tensor in chunks of rows, releasing each chunk's pages when the next is requested."""
    if not matrix.shape:
        yield matrix
        return
    rows = max(1, CHUNK_WEIGHTS // max(1, math.prod(matrix.shape[1:])))
    for first in range(0, matrix.shape[0], rows):
        yield matrix[first : first + rows]
        release_matrix(matrix[: first + rows])  # includes pages that the OS mapped around this chunk


def floats(matrix: Matrix) -> np.ndarray:
    """Return a matrix, or some of its rows, as float32."""
    if isinstance(matrix, Blocks):
        return matrix.floats()
    bits = np.asarray(matrix)  # indexing a mapped file's array is slow
    return from_bf16(bits) if bits.dtype == np.uint16 else bits


class _File(Protocol):
    """What :func:`read_blocks` needs of a ``GgufFile``, whose module imports this one."""

    tensors: dict[str, Tensor]
    config: dict[str, Any]

    @property
    def family(self) -> str: ...

    def unpacked(self, tensor: Tensor) -> np.ndarray: ...


def read_blocks(file: _File, part: range | None = None) -> dict[str, Matrix] | None:
    """Return a model's tensors by Hugging Face name: matrices as `Blocks`, vectors as float32.

    Vectors of layers outside `part` are omitted. Returns None if no layer has a quantized matrix; the file is then
    read like any other floating-point model.
    """
    tensors: dict[str, Matrix] = {}
    quantised = False
    for tensor in file.tensors.values():
        name = hf_name(tensor.name, file.family)
        if name is None:
            continue
        shape = [int(size) for size in reversed(tensor.shape)]
        if len(shape) == 1:
            if needs_tensor(name, part):
                tensors[name] = file.unpacked(tensor)
            continue
        matrix = Blocks(tensor.tensor_type.name, tensor.data.reshape(shape[0], -1), shape[1])
        if name.startswith("model.layers."):
            quantised |= matrix.quantised
        for projection, heads in (("q_proj", "num_attention_heads"), ("k_proj", "num_key_value_heads")):
            if name.endswith(f"{projection}.weight") and FAMILIES[file.family].interleaved:
                matrix = matrix[deinterleave_order(shape[0], file.config[heads])]
        tensors[name] = matrix
    return tensors if quantised else None


def deinterleave_order(rows: int, heads: int) -> np.ndarray:
    """Return the row order that de-interleaves the two RoPE halves of each head, as Hugging Face stores them."""
    return np.arange(rows).reshape(heads, -1, 2).swapaxes(1, 2).reshape(-1)


def zeros_like(matrix: Matrix) -> Matrix:
    """Return an all-zero matrix of the same shape and type."""
    return matrix.zeros() if isinstance(matrix, Blocks) else np.zeros_like(matrix)
