"""GGUF weight types, and the memory that they take in the built-in engine."""

from __future__ import annotations

from .k_quants import K_QUANTS

FOUR_BITS = ("Q4_0", "Q4_1", "Q4_K")
MXFP4 = "MXFP4"
FLOATS = ("F32", "F16", "BF16", "F64")
FIVE_BITS = ("Q5_0", "Q5_1")
IQ4 = ("IQ4_NL", "IQ4_XS")
COMPACT_BITS = dict.fromkeys(FIVE_BITS, 6.0) | dict.fromkeys(IQ4, 4.5)
"""Bits per weight of the types that can also be widened to eight bits."""


def bits_per_weight(kind: str, compact: bool = False) -> float:
    """Return the bits per weight, scales included, that the built-in engine uses for the ggml type named `kind`.

    This applies to the block engine (`_families`). Other quantized types are stored in eight bits.
    `compact`: see `GgufSummary`.
    """
    if compact and kind in COMPACT_BITS:
        return COMPACT_BITS[kind]
    if kind == MXFP4:
        return 4.5
    if kind in K_QUANTS:
        return K_QUANTS[kind].bits + 1
    return 5 if kind in FOUR_BITS else 16 if kind in FLOATS else 8.5
