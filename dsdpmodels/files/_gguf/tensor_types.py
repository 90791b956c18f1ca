"""The tensor types of GGUF files: those of the Python package `gguf`, and the newer ones of the pinned llama.cpp."""

from __future__ import annotations

from enum import IntEnum
from functools import cache
from typing import Any, NamedTuple


class _Newer(IntEnum):
    Q2_0 = 42


class TensorType(NamedTuple):
    """How weights of one type are stored."""

    kind: Any
    """A `GGMLQuantizationType`, or a member of a similar enum."""
    block: int
    """Weights per block."""
    size: int
    """Bytes per block."""


@cache
def tensor_types() -> dict[int, TensorType]:
    """Return all known types by their number in a file."""
    from gguf import GGML_QUANT_SIZES

    sizes: dict[Any, tuple[int, int]] = {_Newer.Q2_0: (64, 18)}
    sizes |= GGML_QUANT_SIZES
    return {int(kind): TensorType(kind, *each) for kind, each in sizes.items()}
