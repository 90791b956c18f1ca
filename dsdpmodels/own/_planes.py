"""Packing and matmul kernel for GGUF K-quant weights of 3, 5 and 6 bits. Scales add one bit per weight.

Activations are quantized to bytes as for 4-bit weights (see `quantised`), and a block's sums are exact integers too.

These widths do not divide a byte, so each integer weight q is split into two bit planes that do, such as 5 = 4 + 1.
A block covers 8 output columns and 32 input indices k. It stores two float16 scales per column (see `KQuant`), then
the planes, low bits first. A w-bit plane takes w SIMD vectors of eight 32-bit words, one column per lane. Byte b of a
word holds the bits for k = 4j + b, for 8 / w values of j, so one shift and mask extract four consecutive weights.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np
from llvmlite import ir

from dsdpmodels.files._gguf.blocks import Blocks, Matrix
from dsdpmodels.files._gguf.k_quants import K_QUANTS

from ._isa import InstructionSet
from ._quantization import map_chunks
from .jit import LANES, Allocate, Emitter, f32p, i32, i32p, i32x8, i64
from .panels import TILE, Kind, RowUpdate, load_sums, padded, store_sums, wide_tile
from .products import i8
from .quantised import BLOCK, RECORD, Nibbles, block_scales, row_scales

PLANES = {3: (2, 1), 5: (4, 1), 6: (4, 2)}
"""Bit widths of the planes, by bits per weight."""
STEPS = BLOCK // 4
"""32-bit words in a block of int8 activations. Each is multiplied by one vector of weights."""
EACH_BYTE = 0x01010101


def _fields(bits: int, step: int) -> Iterator[tuple[int, int, int, int]]:
    """Locate four weights from k = 4 * `step`. Yields (vector, shift in byte, shift in q, mask) per plane."""
    q_shift = 0
    for width in PLANES[bits]:
        yield 1 + q_shift + step * width // 8, step * width % 8, q_shift, EACH_BYTE * ((1 << width) - 1)
        q_shift += width


def planes_bytes(bits: int, n: int, k: int) -> int:
    """Return the size in bytes of a packed matrix [N, K]."""
    return 4 * (bits + 1) * padded(n) * k // BLOCK


def pack_planes(bits: int, weights: Sequence[Matrix], allocate: Allocate) -> np.ndarray:
    """Pack vertically stacked K-quant matrices of `bits` bits into uint32 [padded(N) / 8, K / 32, bits + 1, 8].

    N must be a multiple of 8 for all but the last matrix. Raises UnsupportedModel for a non-finite scale.
    """
    n, blocks = sum(weight.shape[0] for weight in weights), weights[0].shape[1] // BLOCK
    packed = allocate((padded(n) // LANES, blocks, bits + 1, LANES), np.uint32)
    packed[n // LANES :] = 0

    def pack_rows(first: int, rows: Matrix) -> None:
        assert isinstance(rows, Blocks)
        q, scales = (np.pad(each, ((0, -len(each) % LANES), (0, 0), (0, 0))) for each in rows.k_quant())
        panels = packed[first // LANES :][: len(q) // LANES]
        words = np.ascontiguousarray(q.view(np.uint32).reshape(-1, LANES, blocks, STEPS).transpose(3, 0, 2, 1))
        planes = np.zeros((bits + 1, *words.shape[1:]), np.uint32)
        for step, word in enumerate(words):
            for vector, shift, q_shift, mask in _fields(bits, step):
                planes[vector] |= (word >> q_shift & mask) << shift
        panels[:] = planes.transpose(1, 2, 0, 3)
        by_scale = scales.reshape(-1, LANES, blocks, 2).transpose(0, 2, 3, 1)
        panels[:, :, 0].view(np.float16)[:] = by_scale.reshape(-1, blocks, 2 * LANES)

    map_chunks(weights, pack_rows)
    return packed


class Planes(Kind):
    """The kernel for `bits`-bit weights and 8-bit activations, emitted as LLVM IR. See `panels.Kind`.

    Activations have the layout of the 4-bit kernel, plus two words per block: the zero-point correction for each 16
    products.
    """

    block, record = BLOCK, RECORD + 2  # Activations per quantization block, and its size in words.
    streams, strip = 1, 2048  # Panels that a small batch reads in parallel, and the cache blocking size along k.

    def __init__(self, bits: int, isa: InstructionSet) -> None:
        self.name, self.tallest, self.streams = f"i{bits}", isa.tallest(bits), isa.streams()
        self._bits, self._isa = bits, isa
        self._zero = next(kind.zero for kind in K_QUANTS.values() if kind.bits == bits)
        self._has_offsets = not self._zero  # Whether the second scale is an offset.
        self._words = (bits + 1) * LANES
        self.lanes = isa.lanes()
        self.long_streams = isa.long_streams()

    def place(self, b: ir.IRBuilder, k: ir.Value) -> ir.Value:
        """Return the offset in words of input index `k` in a panel (eight columns of weights)."""
        return b.mul(b.sdiv(k, i64(BLOCK)), i64(self._words))

    def panel(self, b: ir.IRBuilder, depth: ir.Value) -> ir.Value:
        """Return the size in words of a panel with input dimension `depth`."""
        return self.place(b, depth)

    def rounding(self, module: ir.Module) -> ir.Function:
        """Emit a function that quantizes a row of activations."""
        to_bytes = Nibbles(isa=self._isa).rounding(module)
        e = Emitter(module, f"round_row_{self.name}", [f32p, i64, i32p, i64])
        _, depth, out, stride = e.fn.args
        b = e.b
        b.call(to_bytes, e.fn.args)
        with e.loop(i64(0), b.sdiv(depth, i64(BLOCK))) as block:
            record = e.at(out, b.mul(block, stride))
            for half in (0, 1):
                values = b.sext(e.load8(e.at(record, half * STEPS // 2), ir.VectorType(i8, 16)), ir.VectorType(i32, 16))
                total = e.call("llvm.vector.reduce.add.v16i32", i32, values)
                b.store(b.mul(total, i32(-self._zero)), e.at(record, RECORD + half))
        return e.finish()

    def tile(self, module: ir.Module, rows: int, together: int) -> ir.Function:
        """Emit the microkernel that multiplies `rows` rows of activations by `together` panels of weights."""
        if self.lanes > LANES and together > 1:
            return wide_tile(module, self, rows, together)
        e = Emitter(module, f"tile_{self.name}_{rows}x{together}", TILE)
        x, stride, depth, w, first, last, prefetch_start, prefetch_rate, sums = e.fn.args
        b, panel = e.b, self.panel(e.b, depth)
        totals = load_sums(e, sums, first, rows * together)
        values = e.var(e.at(x, b.mul(b.sdiv(first, i64(BLOCK)), stride)))
        weights, fetched = e.var(e.at(w, self.place(b, first))), e.var(prefetch_start)
        with e.loop(first, last, BLOCK):
            record, block, fetching = e.get(values), e.get(weights), e.get(fetched)
            records = [e.at(record, r * self.record) for r in range(rows)]
            for p in range(together):
                self._block(e, e.at(block, b.mul(panel, i64(p))), records, totals[p::together])
                for line in range(0, self._words, 2 * LANES):
                    e.prefetch(e.at(fetching, b.mul(panel, i64(p)), line))
            e.set(fetched, e.at(fetching, b.sdiv(b.mul(prefetch_rate, i64(self._words)), i64(2 * LANES))))
            e.set(values, e.at(record, stride))
            e.set(weights, e.at(block, self._words))
        store_sums(e, totals, sums)
        return e.finish()

    def _block(self, e: Emitter, panel: ir.Value, rows: Sequence[ir.Value], totals: Sequence[ir.Value]) -> None:
        """Add one panel's products of a block to each row's total, 16 k at a time."""
        scales = self._scales(e, [panel])
        for half in (0, 1):
            update = self._unpack_half(e, [panel], scales, half)
            for row, total in zip(rows, totals):
                e.set(total, update(row, e.get(total)))

    def unpack(self, e: Emitter, blocks: Sequence[ir.Value]) -> RowUpdate:
        scales = self._scales(e, blocks)
        first, second = (self._unpack_half(e, blocks, scales, half) for half in (0, 1))
        return lambda row, total: second(row, first(row, total))

    def _scales(self, e: Emitter, blocks: Sequence[ir.Value]) -> list[ir.Value]:
        return block_scales(e, self._isa, blocks)

    def _unpack_half(self, e: Emitter, blocks: Sequence[ir.Value], scales: Sequence[ir.Value], half: int) -> RowUpdate:
        """Like `unpack`, for the first or second 16 k of a block."""
        b = e.b
        lanes = LANES * len(blocks)
        first = half * STEPS // 2
        dot = self._dot(e, blocks, range(first, first + STEPS // 2))

        def update(row: ir.Value, total: ir.Value) -> ir.Value:
            scale, sum_of_row = row_scales(e, row, lanes)
            sums = dot(e.at(row, first))
            if self._zero:
                sums = b.add(sums, e.splat(b.load(e.at(row, RECORD + half)), lanes))
            total = e.fma(e.floats(sums), b.fmul(scales[0 if self._has_offsets else half], scale), total)
            return e.fma(scales[1], sum_of_row, total) if half and self._has_offsets else total

        return update

    def _dot(self, e: Emitter, blocks: Sequence[ir.Value], steps: range) -> Callable[[ir.Value], ir.Value]:
        """Unpack the weights of `steps`. The result emits their i32 dot products with the activations at an address."""
        weights = [self._weights(e, blocks, step) for step in steps]
        return lambda row: self._isa.small_sums(e, weights, row, (1 << self._bits) - 1)

    def _weights(self, e: Emitter, blocks: Sequence[ir.Value], step: int) -> ir.Value:
        """Return an i32 lane for each column of `blocks`, with four consecutive q of one byte each."""
        b, fields = e.b, []
        for vector, shift, q_shift, mask in _fields(self._bits, step):
            word = e.join([e.load8(e.at(block, vector * LANES), i32x8) for block in blocks])
            word = (b.lshr if shift > q_shift else b.shl)(word, word.type(abs(shift - q_shift)))
            fields.append(b.and_(word, word.type(mask << q_shift)))
        return b.or_(*fields)

    def scales(self, e: Emitter, panels: Sequence[ir.Value], depth: ir.Value) -> list[ir.Value]:
        return []
