"""Integer sums in terms that any processor has. An instruction set overrides those that it can do better."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from typing import Protocol

from llvmlite import ir

from dsdpmodels.own.jit import LANES, Emitter, i32, i32x8, i64
from dsdpmodels.own.panels import TILE_ROWS
from dsdpmodels.own.products import Products, WordSums, i8, i16x16

i8x16 = ir.VectorType(i8, 16)
LOW_HALVES = 0x0F0F0F0F
VECTORS = 4
"""Of a panel's block of 32 k in four bits."""
LINES = 4
"""Cache lines of the same in eight bits."""

Places = Sequence[ir.Value]
"""Pointers to words: where a block begins in each panel, or in each rounded row."""
Sums = Callable[[int, int], ir.Value]
"""By row and panel: what a block's products come to in each column, as float32."""


class Accumulator(Protocol):
    """As `WordSums`."""

    def add(self, weights: Sequence[ir.Value], values: Sequence[ir.Value]) -> None: ...
    def floats(self, row: int, panel: int) -> ir.Value: ...


class InstructionSet:
    """Layouts are those of the three products' modules."""

    turn = 2
    """Vectors of a panel that a turn of the sixteen-bit loop takes: 2 or 4."""

    def tallest(self, bits: int) -> int:
        """The most rows of a tile, for weights of so many bits."""
        return TILE_ROWS

    def streams(self) -> int:
        """How many panels of three to six bits one or two rows read side by side: see `Kind.streams`."""
        return 1

    def joined(self, panels: int) -> int:
        """How many of a tile's panels `nibble_sums` has in one vector."""
        return 1

    def halves(self, e: Emitter, pointer: ir.Value) -> ir.Value:
        """Eight finite half-precision numbers, as float32."""
        return self._products(e).halves(pointer)

    def word_sums(self, e: Emitter, rows: int, panels: int) -> Accumulator:
        """Sixteen-bit weights and values."""
        return WordSums(e, self._products(e), rows, panels, avx512=False)

    def keep_values(self, e: Emitter, values: ir.Value, row: ir.Value, number: int) -> None:
        """Store i16x8, the eight values with this number in a row's block, as `byte_sums` wants them."""
        e.store8(values, e.at(row, number * LANES // 2))

    def byte_sums(self, e: Emitter, panels: Places, rows: Places, fetch: Callable[[], None]) -> Sums:
        """Eight-bit weights, sixteen-bit values. `fetch` is to run once for each of the `LINES`."""
        b, whole = e.b, self.word_sums(e, len(rows), len(panels))
        with e.loop(i64(0), i64(4 * LINES), 4) as j:
            fetch()
            line = [e.at(panel, b.mul(j, i64(LANES // 2))) for panel in panels]
            for step in range(4):
                q = [b.sext(e.load8(e.at(at, step * LANES // 2), i8x16), i16x16) for at in line]
                whole.add(q, [e.at(row, j, step) for row in rows])
        return whole.floats

    def nibble_record(self, words: int) -> int:
        """The words that a rounded row's block of so many has after `arrange`."""
        return words

    def arrange(self, e: Emitter, record: ir.Value) -> None:
        """Rewrite a block of a row that was rounded for four-bit weights, as `assembled` wants it."""

    def nibble_sums(self, e: Emitter, panels: Places, rows: Places) -> Sums:
        """Four-bit weights, eight-bit values."""
        b, products = e.b, self._products(e)
        sums = [[e.var(ir.Constant(i16x16, None)) for _ in panels] for _ in rows]
        for weights, at in nibbles(e, panels, unrolled=len(rows) * len(panels) <= 2):
            for row, cells in zip(rows, sums):
                value = e.splat(b.load(e.at(row, at)))
                for q, cell in zip(weights, cells):
                    e.set(cell, b.add(e.get(cell), products.of_bytes(q, value)))
        return lambda row, panel: e.floats(products.added(e.get(sums[row][panel])))

    def small_sums(self, e: Emitter, weights: Sequence[ir.Value], row: ir.Value, largest: int) -> ir.Value:
        """i32x8: four vectors of weights, bytes from 0 to `largest`, times the four words of bytes at `row`."""
        b, products = e.b, self._products(e)
        pairs = [products.of_bytes(q, e.splat(b.load(e.at(row, at)))) for at, q in enumerate(weights)]
        fitting = 32767 // (2 * 127 * largest)  # so many of them add up within sixteen bits
        sums = [products.added(reduce(b.add, pairs[at : at + fitting])) for at in range(0, len(pairs), fitting)]
        return reduce(b.add, sums)

    def assembled(self, rows: int, panels: int) -> Callable[[Emitter, Places, Places, ir.Value], None] | None:
        """What takes the place of a whole four-bit block of such a tile, floats too: (e, panels, rows, its totals)."""
        return None

    def _products(self, e: Emitter) -> Products:
        return Products(e, avx2=False)


def nibbles(e: Emitter, panels: Places, unrolled: bool, joined: int = 1) -> Iterator[tuple[list[ir.Value], ir.Value]]:
    """Four k at a time: the weights of every `joined` panels, a byte each, and the word of a row that has these k.

    Unrolled they take less time, but LLVM mixes many rows' steps where it may reorder sums, and runs out of registers.
    """
    b = e.b

    def both(j: ir.Value) -> Iterator[tuple[list[ir.Value], ir.Value]]:
        words = [e.load8(e.at(panel, b.mul(j, i64(LANES))), i32x8) for panel in panels]
        words = [e.join(words[first : first + joined]) for first in range(0, len(words), joined)]
        mask, four = (ir.Constant(words[0].type, [i32(each)] * LANES * joined) for each in (LOW_HALVES, 4))
        yield [b.and_(word, mask) for word in words], b.mul(j, i64(2))
        yield [b.and_(b.lshr(word, four), mask) for word in words], b.add(b.mul(j, i64(2)), i64(1))

    if unrolled:
        for j in range(VECTORS):
            yield from both(i64(j))
    else:
        with e.loop(i64(0), i64(VECTORS)) as j:
            yield from both(j)
