"""WebAssembly with SIMD, for four-bit weights."""

from __future__ import annotations

from dataclasses import dataclass

from llvmlite import ir

from dsdpmodels.own.jit import Emitter, i16x8, i32x8
from dsdpmodels.own.products import Products, i8x32, i16x16

from ._portable import InstructionSet


@dataclass(frozen=True, slots=True)
class WebAssembly(InstructionSet):
    """With or without relaxed SIMD."""

    relaxed: bool

    def tallest(self, bits: int) -> int:
        return 3

    def _products(self, e: Emitter) -> Products:
        return _Products(e, self.relaxed)


class _Products(Products):
    def __init__(self, e: Emitter, relaxed: bool) -> None:
        super().__init__(e, avx2=False)
        self._relaxed = relaxed

    def of_bytes(self, x: ir.Value, y: ir.Value) -> ir.Value:
        e, b = self._e, self._e.b
        if self._relaxed:
            x, y = b.bitcast(x, i8x32), b.bitcast(y, i8x32)
            name = "llvm.wasm.relaxed.dot.i8x16.i7x16.signed"
            return e.join([e.call(name, i16x8, e.lanes(r, y), e.lanes(r, x)) for r in (range(16), range(16, 32))])
        x, y, eight = b.bitcast(x, i16x16), b.bitcast(y, i16x16), ir.Constant(i16x16, [8] * 16)
        even = b.mul(b.and_(x, ir.Constant(i16x16, [0xFF] * 16)), b.ashr(b.shl(y, eight), eight))
        return b.add(even, b.mul(b.lshr(x, eight), b.ashr(y, eight)))

    def added(self, x: ir.Value) -> ir.Value:
        e, name = self._e, "llvm.wasm.extadd.pairwise.signed.v4i32"
        return e.join([e.call(name, ir.VectorType(i32x8.element, 4), e.lanes(r, x)) for r in (range(8), range(8, 16))])
