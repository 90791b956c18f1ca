"""Rows and weights for the own engine's matrix products, with the largest sums that they allow."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from dsdpmodels.files.safetensors_files import bf16_bits
from dsdpmodels.own import matrix8, matrix16, quantised

HEIGHTS = (*range(1, 14), 17, 35)
"""Each height of a tile, several tiles, and more rows than a chunk."""
COLUMNS = 128


def operands(bits: int, seed: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """float32 [35, depth] and packed weights. The depth passes a strip, and in sixteen bits ends within a block."""
    rng, depth = np.random.default_rng(seed), 392 if bits == 16 else 2080
    x = rng.standard_normal((max(HEIGHTS), depth), np.float32)
    x[0], x[2], x[3, ::2] = 1, -1, 0
    sizes = 10.0 ** rng.integers(-7, 1, (COLUMNS, 1))
    steps = (rng.standard_normal((2, COLUMNS, depth // 32)) * sizes).astype(np.float16)
    if bits == 16:
        weights = rng.standard_normal((COLUMNS, depth), np.float32)
        weights[0], weights[9] = 1.9921875, -1.9921875
        return x, matrix16.pack(bf16_bits(weights))
    least, most = (0, 15) if bits == 4 else (-128, 127)
    q = rng.integers(least, most + 1, (COLUMNS, depth // 32, 32))
    q[0], q[9] = least, most
    if bits == 4:
        return x, quantised.pack_blocks(q.astype(np.uint8), *steps, COLUMNS)
    return x, matrix8.pack_q8(q.astype(np.int8), steps[0])


def multiplied(gemm: Callable[..., None], x: np.ndarray, packed: np.ndarray) -> np.ndarray:
    """float32 [rows, COLUMNS]."""
    (rows, depth), out = x.shape, np.empty((len(x), COLUMNS), np.float32)
    scratch = np.empty(matrix16.scratch_bytes(depth), np.uint8)
    gemm(x.ctypes.data, depth, rows, packed.ctypes.data, depth, 2, out.ctypes.data, COLUMNS, 0, scratch.ctypes.data)
    return out
