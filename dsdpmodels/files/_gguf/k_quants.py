"""Unpack ggml's 3-, 5- and 6-bit K-quant super-blocks (256 weights each), Q5 and IQ4 into integers and scales."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

Unpacked = tuple[np.ndarray, np.ndarray]
"""Unpacked super-blocks (from uint8 [n, size]): q, uint8 [n, 8, 32], and two scales per 32 q, float32 [n, 8, 2]."""


@dataclass(frozen=True, slots=True)
class KQuant:
    """One K-quant tensor type."""

    bits: int
    size: int
    """Bytes per super-block."""
    zero: int
    """Zero point. A weight is d * (q - zero), with one scale d per 16. If 0, it is d * q + m, with scales d and m."""
    unpack: Callable[[np.ndarray], Unpacked]


def _fields(data: np.ndarray, bits: int, run: int) -> np.ndarray:
    """Split bytes [n, runs * run] into `bits`-wide fields [n, fields]. Each run yields its lowest fields first."""
    shifts = np.arange(0, 8, bits, dtype=np.uint8)[:, None]
    found: np.ndarray = (data.reshape(len(data), -1, 1, run) >> shifts) & np.uint8((1 << bits) - 1)
    return found.reshape(len(data), -1)


def _half(blocks: np.ndarray, at: int) -> np.ndarray:
    return blocks[:, at : at + 2].copy().view(np.float16).astype(np.float32)


def _unpack_q3_k(blocks: np.ndarray) -> Unpacked:
    q = _fields(blocks[:, 32:96], 2, 32) | _fields(blocks[:, :32], 1, 32) << 2
    scales = (_fields(blocks[:, 96:104], 4, 8) | _fields(blocks[:, 104:108], 2, 4) << 4).view(np.int8) - 32
    return q.reshape(-1, 8, 32), (_half(blocks, 108) * scales).reshape(-1, 8, 2)


def _unpack_q5_k(blocks: np.ndarray) -> Unpacked:
    from gguf.quants import Q4_K

    steps, lows = Q4_K.get_scale_min(blocks[:, 4:16])
    q = _fields(blocks[:, 48:], 4, 32) | _fields(blocks[:, 16:48], 1, 32) << 4
    return q.reshape(-1, 8, 32), np.stack([_half(blocks, 0) * steps, -_half(blocks, 2) * lows], axis=-1)


def _unpack_q6_k(blocks: np.ndarray) -> Unpacked:
    q = _fields(blocks[:, :128], 4, 64) | _fields(blocks[:, 128:192], 2, 32) << 4
    return q.reshape(-1, 8, 32), (_half(blocks, 208) * blocks[:, 192:208].view(np.int8)).reshape(-1, 8, 2)


def unpack_q5(blocks: np.ndarray, has_offset: bool) -> Unpacked:
    """Unpack Q5_1 blocks, or Q5_0 without `has_offset`, to Q5_K's form d * q + m: q [n, 32] and scales [n, 2]."""
    q = _fields(blocks[:, -16:], 4, 16) | np.unpackbits(blocks[:, -20:-16], axis=1, bitorder="little") << 4
    step = _half(blocks, 0)
    return q, np.hstack([step, _half(blocks, 2) if has_offset else -16 * step])


def unpack_iq4_nl(blocks: np.ndarray) -> Unpacked:
    """Unpack blocks [n, 18] to table indices [n, 32] and scales [n, 1]."""
    return _fields(blocks[:, 2:], 4, 16), _half(blocks, 0)


def unpack_iq4_xs(blocks: np.ndarray) -> Unpacked:
    """Unpack super-blocks [n, 136] to table indices [n, 256] and scales [n, 8]."""
    scales = (_fields(blocks[:, 4:8], 4, 1) | _fields(blocks[:, 2:4], 2, 1) << 4).view(np.int8) - 32
    return _fields(blocks[:, 8:], 4, 16), _half(blocks, 0) * scales


K_QUANTS = {
    "Q3_K": KQuant(3, 110, 4, _unpack_q3_k),
    "Q5_K": KQuant(5, 176, 0, _unpack_q5_k),
    "Q6_K": KQuant(6, 210, 32, _unpack_q6_k),
}
"""K-quant types by ggml name."""
