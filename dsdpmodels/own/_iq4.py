"""Packing and matmul kernel for IQ4_NL and IQ4_XS weights: four-bit indices into a table of signed bytes.

The layout is that of `_mxfp4`, with float16 scales. A block's sums are exact integers, so they do not depend on how an
instruction set computes them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
from llvmlite import ir

from dsdpmodels.files._gguf.blocks import Blocks, Matrix

from ._isa import InstructionSet
from ._mxfp4 import BLOCK_WORDS, load_codes, pack_codes
from ._planes import Planes
from .jit import Allocate, Emitter

KERNEL = "4nl"
"""Replaces the bit width in this kernel's names."""
VALUES = (-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113)
SLOPE = 16
SPLIT_ZERO_POINT = max(SLOPE * code - value for code, value in enumerate(VALUES))
RESIDUALS = [value + SPLIT_ZERO_POINT - SLOPE * code for code, value in enumerate(VALUES)]
"""A value is SLOPE * code + residual - SPLIT_ZERO_POINT. Codes and residuals are small enough for 16-bit sums."""


def pack_iq4(weights: Sequence[Matrix], allocate: Allocate) -> np.ndarray:
    """Pack vertically stacked matrices as `pack_codes` does. Raises UnsupportedModel for a non-finite scale."""
    return pack_codes(weights, allocate, Blocks.iq4)


class Iq4(Planes):
    """The kernel for IQ4 weights and 8-bit activations."""

    def __init__(self, isa: InstructionSet) -> None:
        super().__init__(5, isa)  # Its tiles are as tall as those of the K-quants.
        self.name = f"i{KERNEL}"
        zero_point = isa.byte_zero_point()
        self._splits_values = zero_point is None
        self._zero = SPLIT_ZERO_POINT if zero_point is None else zero_point
        self._has_offsets = False
        self._words = BLOCK_WORDS

    def _scales(self, e: Emitter, blocks: Sequence[ir.Value]) -> list[ir.Value]:
        return [e.join([self._isa.halves(e, block) for block in blocks])] * 2

    def _dot(self, e: Emitter, blocks: Sequence[ir.Value], steps: range) -> Callable[[ir.Value], ir.Value]:
        isa = self._isa
        codes = [load_codes(e, blocks, step) for step in steps]
        table = RESIDUALS if self._splits_values else [value + self._zero for value in VALUES]
        weights = [isa.lookup(e, table, each) for each in codes]

        def dot(row: ir.Value) -> ir.Value:
            sums = isa.small_sums(e, weights, row, max(table))
            if not self._splits_values:
                return sums
            linear = isa.small_sums(e, codes, row, len(VALUES) - 1)
            return e.b.add(sums, e.b.mul(linear, linear.type(SLOPE)))

        return dot
