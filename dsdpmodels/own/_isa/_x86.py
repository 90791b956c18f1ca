"""x86 backends: AVX2, AVX-512 and VNNI.

They emit the integer dot products of a quantized matmul, as LLVM IR. Each tile multiplies a few rows of activations
by a few eight-column panels of weights, one quantization block of the input dimension k at a time.

Eight-bit weights are widened to 16 bits even with VNNI. Their activations have 16 bits, so four k would need two
`vpdpbusd` instructions, no fewer than with `vpdpwssd`, which LLVM selects automatically.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from llvmlite import ir

from dsdpmodels.own.jit import LANES, Emitter, i32, i32p, i32x8
from dsdpmodels.own.panels import AVX512_TILE_ROWS, SMALL_BATCH, TILE_ROWS, TOGETHER
from dsdpmodels.own.products import Products, WordSums, has, i8

from ._portable import LOW_NIBBLE_MASK, VECTORS, Accumulator, BlockPointers, InstructionSet, Sums, nibbles

AVX2_TILE_ROWS = 6
"""Rows of a four-bit tile that fit 16 registers: 12 sums, two panels' weights, a row's activations, one temporary."""
INT16_ONES = 0x00010001
SCALES_OFFSET = 32
"""Byte offset of the scale and sum in a quantized row's block."""


@dataclass(frozen=True, slots=True)
class X86(InstructionSet):
    """The x86 backend for a given set of extensions."""

    avx2: bool = False
    f16c: bool = False
    fma: bool = False
    avx512: bool = False
    vnni: bool = False

    def tallest(self, bits: int) -> int:
        """Return the maximum rows of a tile, for weights of this bit width."""
        if self.avx512:
            return AVX512_TILE_ROWS
        return AVX2_TILE_ROWS if bits == 4 and self.avx2 and self.f16c and self.fma else TILE_ROWS

    def streams(self) -> int:
        """Return how many weight panels a batch of one or two rows reads in parallel."""
        # One stream leaves bandwidth unused on Zen 3 and Skylake. A Zen 4 prefers one for 16-bit weights.
        return 4 if self.avx2 and not self.vnni else 1

    def long_streams(self) -> bool:
        """Return whether those panels should lie far apart, so that each is part of a long sequential read."""
        return self.avx2 or self.avx512

    def lanes(self) -> int:
        return 2 * LANES if self.avx512 else LANES

    def word_sums(self, e: Emitter, rows: int, panels: int) -> Accumulator:
        """Return an accumulator for 16-bit weights and activations."""
        return WordSums(e, self._products(e), rows, panels, self.avx512)

    def nibble_sums(self, e: Emitter, panels: BlockPointers, rows: BlockPointers) -> Sums:
        """Emit a block's dot products for 4-bit weights and 8-bit activations."""
        if not self.vnni:
            return InstructionSet.nibble_sums(self, e, panels, rows)
        sums = [[i32x8(None) for _ in panels] for _ in rows]
        for weights, at in nibbles(e, panels, unrolled=True):
            for row, cells in zip(rows, sums):
                value = e.splat(e.b.load(e.at(row, at)))
                cells[:] = [_dot(e, cell, q, value) for q, cell in zip(weights, cells)]
        return lambda row, panel: e.floats(sums[row][panel])

    def byte_zero_point(self) -> int | None:
        return 128 if self.vnni else None

    def small_sums(self, e: Emitter, weights: Sequence[ir.Value], row: ir.Value, largest: int) -> ir.Value:
        """Emit dot products for weights that were unpacked to bytes from 0 to `largest`, such as K-quants."""
        if not self.vnni:
            return InstructionSet.small_sums(self, e, weights, row, largest)
        sums = ir.Constant(weights[0].type, None)
        for at, q in enumerate(weights):
            sums = _dot(e, sums, q, e.splat(e.b.load(e.at(row, at)), q.type.count))
        return sums

    def lookup(self, e: Emitter, table: Sequence[int], codes: ir.Value) -> ir.Value:
        if not self.avx2:
            return InstructionSet.lookup(self, e, table, codes)
        kind = ir.VectorType(i8, 4 * codes.type.count)
        name = "llvm.x86.avx2.pshuf.b" if codes.type == i32x8 else "llvm.x86.avx512.pshuf.b.512"
        return e.b.bitcast(
            e.call(name, kind, kind([*table] * (kind.count // 16)), e.b.bitcast(codes, kind)), codes.type
        )

    def assembled(
        self, rows: int, panels: int
    ) -> Callable[[Emitter, BlockPointers, BlockPointers, ir.Value], None] | None:
        """Return an inline assembly emitter for a 4-bit block, or None if there is none for this CPU and tile."""
        avx2_only = self.avx2 and self.f16c and self.fma and not (self.avx512 or self.vnni)
        return _emit_assembly_block if avx2_only and rows > SMALL_BATCH and panels == TOGETHER else None

    def _products(self, e: Emitter) -> Products:
        return Products(e, self.avx2, self.f16c)


def x86(features: str) -> X86:
    """Return the x86 backend for LLVM's feature list."""
    avx512 = has("avx512bw", features)
    vnni = has("avx512vnni", features) and has("avx512vl", features) if avx512 else has("avxvnni", features)
    return X86(has("avx2", features), has("f16c", features), has("fma", features), avx512, vnni)


def _dot(e: Emitter, sums: ir.Value, weights: ir.Value, values: ir.Value) -> ir.Value:
    """Emit VNNI's `vpdpbusd`, which adds four byte products to each lane."""
    return e.call(f"llvm.x86.avx512.vpdpbusd.{32 * sums.type.count}", sums.type, sums, weights, values)


def _emit_assembly_block(e: Emitter, panels: BlockPointers, rows: BlockPointers, total: ir.Value) -> None:
    """Emit a block of `quantised.Nibbles` as inline assembly with AVX2, F16C and FMA. The result is bit-identical.

    With more than a few rows, LLVM's own code spills registers to the stack. Here only `total` is kept in memory.
    """
    constants = e.module.globals.get("nibbles")
    if constants is None:
        words = [LOW_NIBBLE_MASK] * LANES + [INT16_ONES] * LANES
        constants = ir.GlobalVariable(e.module, ir.ArrayType(i32, len(words)), "nibbles")
        constants.initializer = ir.Constant(constants.value_type, words)
        constants.global_constant, constants.linkage, constants.align = True, "internal", 32
    operands = [rows[0], *panels, total, e.b.bitcast(constants, i32p)]
    clobbers = ",".join(f"~{{xmm{register}}}" for register in range(16))
    kind = ir.FunctionType(ir.VoidType(), [value.type for value in operands])
    text = "\\0A".join(_assembly_lines(len(rows)))
    e.b.call(ir.InlineAsm(kind, text, f"r,r,r,r,r,{clobbers},~{{memory}}", side_effect=True), operands)


def _assembly_lines(rows: int) -> Iterator[str]:
    """Yield the assembly lines. Each (row, panel) cell accumulates in the register with its index.

    Operands: $0 is the rows' blocks, $1 and $2 the panels' blocks, $3 the totals and $4 the constants.
    """
    cells, record = 2 * rows, SCALES_OFFSET + 8
    q, value, product = (cells, cells + 1), cells + 2, cells + 3
    for step in range(2 * VECTORS):  # four k each
        for p in (0, 1):
            yield f"vmovdqu {32 * (step // 2 + 1)}(${p + 1}), %ymm{q[p]}"
            if step % 2:
                yield f"vpsrld $$4, %ymm{q[p]}, %ymm{q[p]}"
            yield f"vpand ($4), %ymm{q[p]}, %ymm{q[p]}"
        for cell in range(cells):
            if cell % 2 == 0:
                yield f"vpbroadcastd {4 * step + cell // 2 * record}($0), %ymm{value}"
            yield f"vpmaddubsw %ymm{value}, %ymm{q[cell % 2]}, %ymm{product if step else cell}"
            if step:
                yield f"vpaddw %ymm{product}, %ymm{cell}, %ymm{cell}"
    for part in (0, 1):  # d and the row's scale, then m and the row's sum
        yield from (f"vcvtph2ps {16 * part}(${p + 1}), %ymm{q[p]}" for p in (0, 1))
        for cell in range(cells):
            if cell % 2 == 0:
                yield f"vbroadcastss {SCALES_OFFSET + 4 * part + cell // 2 * record}($0), %ymm{value}"
            if part:
                yield f"vfmadd231ps %ymm{q[cell % 2]}, %ymm{value}, %ymm{cell}"
                yield f"vmovups %ymm{cell}, {32 * cell}($3)"
            else:
                yield f"vpmaddwd 32($4), %ymm{cell}, %ymm{cell}"
                yield f"vcvtdq2ps %ymm{cell}, %ymm{cell}"
                yield f"vmulps %ymm{q[cell % 2]}, %ymm{value}, %ymm{product}"
                yield f"vfmadd213ps {32 * cell}($3), %ymm{product}, %ymm{cell}"
