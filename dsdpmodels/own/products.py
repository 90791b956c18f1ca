"""Exact sums of integer products: with AVX2 or AVX-512 where a CPU has them, else in terms that any CPU has."""

from __future__ import annotations

from collections.abc import Sequence

from llvmlite import ir

from .jit import LANES, Emitter, f32x8, host_features, i16, i16x8, i32, i32x8

i8 = ir.IntType(8)
i8x32, i16x16 = ir.VectorType(i8, 32), ir.VectorType(i16, 16)
i32x16, i16x32 = ir.VectorType(i32, 16), ir.VectorType(i16, 32)


class Products:
    """Emits them into one function."""

    def __init__(self, e: Emitter, avx2: bool, f16c: bool = False) -> None:
        self._e, self._avx2, self._f16c = e, avx2, f16c

    def of_bytes(self, x: ir.Value, y: ir.Value) -> ir.Value:
        """i16x16: x * y of two neighbours, added; the bytes of x (i32x8) count from 0, those of y from -128."""
        b = self._e.b
        x, y = b.bitcast(x, i8x32), b.bitcast(y, i8x32)
        if self._avx2:
            return self._e.call("llvm.x86.avx2.pmadd.ub.sw", i16x16, x, y)
        wide = ir.VectorType(i16, 32)
        return self._neighbours(b.mul(b.zext(x, wide), b.sext(y, wide)))

    def of_words(self, x: ir.Value, y: ir.Value) -> ir.Value:
        """i32x8: x * y of two neighbours, added; both are signed sixteen-bit numbers, two in a lane (i32x8)."""
        b = self._e.b
        x, y = b.bitcast(x, i16x16), b.bitcast(y, i16x16)
        if self._avx2:
            return self._e.call("llvm.x86.avx2.pmadd.wd", i32x8, x, y)
        wide = ir.VectorType(i32, 16)
        return self._neighbours(b.mul(b.sext(x, wide), b.sext(y, wide)))

    def of_wide_words(self, x: ir.Value, y: ir.Value) -> ir.Value:
        """`of_words` for i32x16; it takes AVX-512."""
        b = self._e.b
        return self._e.call("llvm.x86.avx512.pmaddw.d.512", i32x16, b.bitcast(x, i16x32), b.bitcast(y, i16x32))

    def added(self, x: ir.Value) -> ir.Value:
        """i32x8: the sums of two neighbours of i16x16."""
        return self.of_words(x, ir.Constant(i16x16, [1] * 16))

    def halves(self, pointer: ir.Value) -> ir.Value:
        """Eight finite half-precision numbers, as float32."""
        b = self._e.b
        if self._f16c:
            return b.fpext(self._e.load8(pointer, ir.VectorType(ir.HalfType(), LANES)), f32x8)
        bits = b.zext(self._e.load8(pointer, i16x8), i32x8)
        # As a float32 they are 2^112 times too small, and exact, the smallest ones too.
        size = b.shl(b.and_(bits, ir.Constant(i32x8, [0x7FFF] * LANES)), ir.Constant(i32x8, [13] * LANES))
        sign = b.shl(b.and_(bits, ir.Constant(i32x8, [0x8000] * LANES)), ir.Constant(i32x8, [16] * LANES))
        value = b.fmul(b.bitcast(size, f32x8), self._e.const8(2.0**112))
        return b.bitcast(b.or_(b.bitcast(value, i32x8), sign), f32x8)

    def _neighbours(self, x: ir.Value) -> ir.Value:
        return self._e.b.add(*(self._e.lanes(range(first, x.type.count, 2), x) for first in (0, 1)))


class WordSums:
    """A tile's sums of products of sixteen-bit integers, from 0: a vector for each row and panel.

    `avx512`: two panels share a register, if all find a partner.
    """

    def __init__(self, e: Emitter, products: Products, rows: int, panels: int, avx512: bool) -> None:
        self._e, self._paired = e, avx512 and panels % 2 == 0
        self._times = products.of_wide_words if self._paired else products.of_words
        kind, count = (i32x16, panels // 2) if self._paired else (i32x8, panels)
        self._sums = [[e.var(ir.Constant(kind, None)) for _ in range(count)] for _ in range(rows)]

    def add(self, weights: Sequence[ir.Value], values: Sequence[ir.Value]) -> None:
        """Add the products of two k. `weights`: a vector of each panel; `values`: where each row's word lies."""
        e, b = self._e, self._e.b
        if self._paired:
            weights = [b.bitcast(vector, i32x8) for vector in weights]
            weights = [e.join(pair) for pair in zip(weights[::2], weights[1::2], strict=True)]
        for sums, place in zip(self._sums, values, strict=True):
            value = e.splat(b.load(place), 2 * LANES if self._paired else LANES)
            for cell, vector in zip(sums, weights, strict=True):
                e.set(cell, b.add(e.get(cell), self._times(vector, value)))

    def floats(self, row: int, panel: int) -> ir.Value:
        """f32x8: what they have come to."""
        whole = self._e.get(self._sums[row][panel // 2 if self._paired else panel])
        if self._paired:
            whole = self._e.lanes(range(panel % 2 * LANES, (panel % 2 + 1) * LANES), whole)
        return self._e.b.sitofp(whole, f32x8)


def has(feature: str, features: str | None) -> bool:
    """Whether code for these features (None: this machine's) may use this one, as LLVM calls it."""
    return f"+{feature}" in (host_features() if features is None else features).split(",")


def has_avx2(features: str | None) -> bool:
    """Whether code for these features (None: this machine's) may use AVX2."""
    return has("avx2", features)
