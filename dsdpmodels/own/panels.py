"""The frame of every matrix product: weights in panels of eight columns, streamed once for up to CHUNK_ROWS rows.

Rows are rounded to integers first, each by itself. Tiles of a few rows and panels then reuse what is in registers and
in the near cache, and fetch their part of the weights that come next. What the integers are, and how a tile sums their
products, is said by a `Kind`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from llvmlite import ir

from .jit import LANES, Emitter, f32, f32p, f32x8, i32p, i64, i64p
from .team import Part, share

FEW = 2  # rows that wait for memory when there are no others
TILE_ROWS = 4  # the most of a tile that LLVM finds registers for
AVX512_TILE_ROWS = 8  # with twice as many of twice the width; more gain nothing
TOGETHER = 2  # panels that more rows take at once
GROUP = 64  # column counts are padded to a multiple
AHEAD = 512  # words between what a single stream reads and what it fetches
UNIT = 4  # panels that are computed by one thread
CHUNK_ROWS = 32  # rows that are rounded at once
MANY = 8  # rows whose rounding is worth sharing

PRODUCT = [f32p, i64, i64, i32p, i64, i64, f32p, i64, i64, f32p]
"""x, its row stride, rows, w, K, column groups of 64, out, its row stride, whether to add, scratch (`scratch_bytes`)"""

TILE = [i32p, i64, i64, i32p, i64, i64, i32p, i64, f32p]
"""What a tile takes: rounded rows, words from one block of k to the next, K, panels, the first k and the end, what to
fetch, how many words of it go with 64 bytes of a panel, and what the k before the first came to: for each row a vector
for each panel. To these it adds."""


class Kind(Protocol):
    """A way to hold weights, and the rows that they are multiplied with. Sizes are in 32-bit words."""

    name: str
    """of its functions"""
    block: int
    """k whose products are summed as integers"""
    record: int
    """what a rounded row has for a block; behind it lie the same block's of the other rows"""
    streams: int
    """panels that few rows take at once: what reads memory fastest, 1, 2 or 4"""
    tallest: int
    """the most rows of a tile"""
    strip: int
    """k that all tiles take before the next ones, so that the first has brought their weights near"""

    def place(self, b: ir.IRBuilder, k: ir.Value) -> ir.Value:
        """Where in a panel the weights of `k` begin, a multiple of `block`."""
        ...

    def panel(self, b: ir.IRBuilder, depth: ir.Value) -> ir.Value:
        """The size of eight columns of `depth` weights."""
        ...

    def strides(self, b: ir.IRBuilder, depth: ir.Value, height: ir.Value) -> tuple[ir.Value, ir.Value]:
        """For `height` rounded rows: from one to the next; from block to block, as `rounding` and `tile` take it."""
        return i64(self.record), b.mul(height, i64(self.record))

    def rounding(self, module: ir.Module) -> ir.Function:
        """Round one row; arguments: x, K, out, words from one block to the next."""
        ...

    def tile(self, module: ir.Module, rows: int, together: int) -> ir.Function:
        """`rows` rounded rows times `together` panels; it takes `TILE`."""
        ...

    def scales(self, e: Emitter, panels: Sequence[ir.Value], depth: ir.Value) -> list[ir.Value]:
        """What the sums of each panel are multiplied with in the end; empty: nothing."""
        ...


def padded(columns: int) -> int:
    """Column count as stored: the next multiple of GROUP."""
    return -(-columns // GROUP) * GROUP


def least(b: ir.IRBuilder, x: ir.Value, y: ir.Value) -> ir.Value:
    """The smaller of two signed integers."""
    return b.select(b.icmp_signed("<", x, y), x, y)


def parts(b: ir.IRBuilder, whole: ir.Value, most: int) -> ir.Value:
    """How many parts of at most `most` a number has."""
    return b.sdiv(b.add(whole, i64(most - 1)), i64(most))


def sums_before(e: Emitter, sums: ir.Value, first: ir.Value, count: int, lanes: int = LANES) -> list[ir.Value]:
    """Variables with what a tile is given: `count` vectors, 0 where `first` is the first k of all."""
    fresh, kind = e.b.icmp_signed("==", first, i64(0)), ir.VectorType(f32, lanes)
    given = (e.load8(e.at(sums, cell * lanes), kind) for cell in range(count))
    return [e.var(e.b.select(fresh, ir.Constant(kind, None), vector)) for vector in given]


def keep_sums(e: Emitter, found: Iterable[ir.Value], sums: ir.Value) -> None:
    """Store what those variables hold now."""
    for cell, vector in enumerate(map(e.get, found)):
        e.store8(vector, e.at(sums, cell * vector.type.count))


def _round_rows(module: ir.Module, kind: Kind) -> ir.Function:
    e = Part(module, f"round_rows_{kind.name}", [f32p, i64, i64, i64, i32p])
    x, ldx, depth, height, scratch = e.given
    b, rounding = e.b, kind.rounding(module)
    step, stride = kind.strides(b, depth, height)
    with e.loop(e.first, e.last) as r:
        b.call(rounding, [e.at(x, b.mul(r, ldx)), depth, e.at(scratch, b.mul(r, step)), stride])
    return e.finish()


def _columns(module: ir.Module, kind: Kind) -> ir.Function:
    """All rows of a chunk times some units of panels."""
    low = [kind.tile(module, rows, kind.streams) for rows in range(1, FEW + 1)]
    high = [kind.tile(module, rows, TOGETHER) for rows in range(FEW, kind.tallest + 1)]
    e = Part(module, f"columns_{kind.name}", [i32p, i64, i64, i32p, f32p, i64, i64])
    rows, depth, height, w, out, ldo, add = e.given
    b, adding = e.b, e.b.icmp_signed("!=", add, i64(0))
    (step, stride), panel = kind.strides(b, depth, height), kind.panel(b, depth)
    near = e.entry.alloca(ir.ArrayType(f32x8, CHUNK_ROWS * TOGETHER))
    near.align = 64
    sums = b.bitcast(near, f32p)

    def turns(together: int) -> Iterator[tuple[ir.Value, ir.Value]]:
        """Some panels at a time, and what comes behind them. Their sums are then put where they belong."""
        size, turns = b.mul(panel, i64(together)), i64(UNIT // together)
        with e.loop(b.mul(e.first, turns), b.mul(e.last, turns)) as turn:
            weights, column = e.at(w, b.mul(turn, size)), e.at(out, b.mul(turn, i64(together * LANES)))
            yield weights, e.at(weights, size)
            scales = kind.scales(e, [e.at(weights, b.mul(panel, i64(p))) for p in range(together)], depth)
            with e.loop(i64(0), height) as r:
                for p in range(together):
                    value = e.load8(e.at(sums, b.mul(r, i64(together * LANES)), p * LANES))
                    value = b.fmul(value, scales[p]) if scales else value
                    target = e.at(column, b.mul(r, ldo), p * LANES)
                    e.store8(b.select(adding, b.fadd(e.load8(target), value), value), target)

    with b.if_else(b.icmp_signed("<=", height, i64(FEW))) as (few, many):
        with few:
            for weights, behind in turns(kind.streams):
                ahead = behind if kind.streams > 1 else e.at(weights, AHEAD)  # all panels are one stream then
                e.choose(height, low, [rows, stride, depth, weights, i64(0), depth, ahead, i64(2 * LANES), sums])
        with many:
            # As few tiles as fit, of even heights, and as few strips, of even lengths.
            count = parts(b, height, kind.tallest)
            least_tall, taller = b.sdiv(height, count), b.srem(height, count)
            strips = parts(b, depth, kind.strip)
            length = b.mul(b.sdiv(b.add(parts(b, depth, kind.block), b.sub(strips, i64(1))), strips), i64(kind.block))
            # Each tile fetches its part of the strip that comes next.
            pace = b.sdiv(b.add(count, i64(2 * LANES - 1)), count)
            part = b.sdiv(kind.place(b, length), count)
            for weights, behind in turns(TOGETHER):
                with e.loop(i64(0), strips) as strip:
                    first = b.mul(strip, length)
                    last = least(b, b.add(first, length), depth)
                    over = b.icmp_signed("==", last, depth)
                    ahead, start = b.select(over, behind, e.at(weights, kind.place(b, last))), e.var(i64(0))
                    with e.loop(i64(0), count) as t:
                        at, tall = e.get(start), b.add(least_tall, b.zext(b.icmp_signed("<", t, taller), i64))
                        arguments = [
                            e.at(rows, b.mul(at, step)), stride, depth, weights, first, last,
                            e.at(ahead, b.mul(part, t)), pace, e.at(sums, b.mul(at, i64(TOGETHER * LANES))),
                        ]  # fmt: skip
                        e.choose(b.sub(tall, i64(FEW - 1)), high, arguments)
                        e.set(start, b.add(at, tall))
    return e.finish()


def product(module: ir.Module, kind: Kind) -> ir.Function:
    """out[m][n] (+)= x[m] . w[n] for all rows: `team_gemm_` and the kind's name, which takes PRODUCT and the address of
    a team or 0. The first kind of a module also gets `gemm`, which takes PRODUCT.
    """
    round_rows, columns = _round_rows(module, kind), _columns(module, kind)
    e = Emitter(module, f"team_gemm_{kind.name}", [*PRODUCT, i64p], public=True)
    x, ldx, rows, w, depth, groups, out, ldo, add, scratch, team = e.fn.args
    b = e.b
    whole = b.bitcast(scratch, i32p)
    with e.loop(i64(0), rows, CHUNK_ROWS) as chunk:
        height = least(b, b.sub(rows, chunk), i64(CHUNK_ROWS))
        share(e, team, round_rows, [e.at(x, b.mul(chunk, ldx)), ldx, depth, height, whole], height, MANY)
        units = b.mul(groups, i64(GROUP // LANES // UNIT))
        share(e, team, columns, [whole, depth, height, w, e.at(out, b.mul(chunk, ldo)), ldo, add], units)
    shared = e.finish()
    if "gemm" not in module.globals:
        e = Emitter(module, "gemm", PRODUCT, public=True)
        e.b.call(shared, [*e.fn.args, ir.Constant(i64p, None)])
        e.finish()
    return shared
