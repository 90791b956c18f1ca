"""The types of a GGUF file's weights, by the memory that they take in the own engine."""

from __future__ import annotations

from ._k_quants import K_QUANTS

FOUR_BITS = ("Q4_0", "Q4_1", "Q4_K")
FLOATS = ("F32", "F16", "BF16", "F64")


def held_bits(kind: str) -> float:
    """What the own engine takes for a weight of this type in the families of `_stacks`, scales included."""
    if kind in K_QUANTS:
        return K_QUANTS[kind].bits + 1
    return 5 if kind in FOUR_BITS else 16 if kind in FLOATS else 8.5
