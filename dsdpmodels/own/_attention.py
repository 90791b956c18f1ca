"""Emit attention kernels over the KV cache slots of each row's path, in the operation order that `kernels` specifies.

With a long context, attention is memory-bound. So each key and value is loaded once for as many queries as can use it:
for query heads that share a KV head, or else for a *bundle*, a run of adjacent rows whose paths share a prefix. A row's
result is bit-identical either way, since only the order between rows changes.

A row is one token of the batch, and its *path* lists the cache slots that it attends to. The functions here generate
LLVM IR through an `Emitter`, `e`, on vectors of `LANES` (8) floats. `shape.together` query heads are processed at once.
`wide` is the work buffer with each row's queries; `ldw`, `lds` and `ldp` are the row strides of it, scores and paths.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from llvmlite import ir

from .jit import LANES, Emitter, f32, f32p, f32x8, i16p, i32p, i64, i64p
from .panels import least
from .shape import Shape
from .team import Part, share

AHEAD = 24
"""Prefetch distance for keys and values, in positions."""
SPAN = 16
"""Positions whose values all rows of a bundle process before moving on, so that they stay in the L1 cache."""
MAX_UNSHARED = 32
"""Maximum positions of a bundle's first row that another row in the bundle may not share."""
CACHE_LINE_BYTES = 64


def _length(e: Emitter, positions: ir.Value, row: ir.Value) -> ir.Value:
    """Return the length of a row's path."""
    return e.b.add(e.b.sext(e.b.load(e.at(positions, row)), i64), i64(1))


class _Cells:
    """Accessor for one KV head's keys or values along a path of `length` positions, whose slots may be scattered."""

    def __init__(self, e: Emitter, shape: Shape, cells: ir.Value, path: ir.Value, length: ir.Value) -> None:
        self._e, self._width, self._cells, self._path, self._length = e, shape.head_dim, cells, path, length
        self._short = cells.type == i16p

    def _at(self, position: ir.Value) -> ir.Value:
        e, b = self._e, self._e.b
        return e.at(self._cells, b.mul(b.sext(b.load(e.at(self._path, position)), i64), i64(self._width)))

    def vectors(self, position: ir.Value) -> Callable[[int], ir.Value]:
        """Return a function that loads a position's vectors by index, as float32."""
        e, cell = self._e, self._at(position)
        return lambda j: (e.load8_bf16 if self._short else e.load8)(e.at(cell, j * LANES))

    def fetch(self, position: ir.Value, part: Sequence[int]) -> None:
        """Prefetch the vectors `part` of the position that is `AHEAD` positions after this one."""
        e, b = self._e, self._e.b
        cell = self._at(least(b, b.add(position, i64(AHEAD)), b.sub(self._length, i64(1))))
        in_line = CACHE_LINE_BYTES // (2 if self._short else 4)
        for line in sorted({j * LANES // in_line for j in part}):
            e.prefetch(e.at(cell, line * in_line))

    def for_many(self, first: ir.Value, count: int) -> Callable[[ir.Value], Callable[[int], ir.Value]]:
        """Like `vectors`, for `count` positions from `first` that several rows read. Each is widened only once."""
        e, b = self._e, self._e.b
        if not self._short:
            return lambda i: self.vectors(b.add(first, i))
        wide = b.bitcast(e.entry.alloca(ir.ArrayType(f32x8, count * self._width // LANES)), f32p)
        with e.loop(i64(0), i64(count)) as i:
            vector = self.vectors(b.add(first, i))
            for j in range(self._width // LANES):
                e.store8(vector(j), e.at(wide, b.mul(i, i64(self._width)), j * LANES))
        return lambda i: lambda j: e.load8(e.at(wide, b.mul(i, i64(self._width)), j * LANES))

    def fetch_share(self, first: ir.Value, count: int, row: ir.Value, rows: ir.Value) -> None:
        """Prefetch one row's share of `count` positions, to overlap memory access with the rows' computation."""
        e, b = self._e, self._e.b
        each = b.sdiv(b.add(rows, i64(count - 1)), rows)
        begin = b.mul(row, each)
        with e.loop(begin, least(b, b.add(begin, each), i64(count))) as i:
            self.fetch(b.add(first, i), range(self._width // LANES))


def _dots(e: Emitter, shape: Shape, queries: ir.Value, keys: Sequence[Callable[[int], ir.Value]]) -> list[ir.Value]:
    """Return the dot product of each head's query with each key, head by head, with the lanes not yet summed."""
    dots: dict[tuple[int, int], ir.Value] = {}
    for j in range(shape.head_dim // LANES):
        loaded = [key(j) for key in keys]
        for h in range(shape.together):
            q = e.load8(e.at(queries, h * shape.head_dim + j * LANES))
            for i, k in enumerate(loaded):
                dots[h, i] = e.fma(q, k, dots[h, i]) if j else e.b.fmul(q, k)
    return list(dots.values())


def _parts(e: Emitter, shape: Shape) -> list[range]:
    """Split a head's vectors into groups whose accumulators fit in registers."""
    vectors, at_once = shape.head_dim // LANES, max(1, (6 if e.wasm else 12) // shape.together)
    return [range(first, min(first + at_once, vectors)) for first in range(0, vectors, at_once)]


def _weights(module: ir.Module, shape: Shape, cell: ir.Type) -> ir.Function:
    """Emit one row's scores from position `first` (a multiple of 8) on, then its softmax except for the division.

    The divisors are written to `norms`. The queries are overwritten with zeros, to accumulate the weighted sums.
    """
    e = Emitter(module, "attention_weights", [f32p, i32p, i64, i64, cell, f32p, i64, f32p])
    queries, path, first, length, all_keys, scores, lds, norms = e.fn.args
    b, heads, keys = e.b, range(shape.together), _Cells(e, shape, all_keys, path, length)
    score_row = [e.at(scores, b.mul(lds, i64(h))) for h in heads]

    def dots_at(p: ir.Value) -> list[ir.Value]:
        keys.fetch(p, range(shape.head_dim // LANES))
        return _dots(e, shape, queries, [keys.vectors(p)])

    eights, full = b.and_(length, i64(-LANES)), b.and_(b.add(length, i64(LANES - 1)), i64(-LANES))
    unsummed = b.bitcast(e.entry.alloca(ir.ArrayType(f32x8, LANES * shape.together)), f32p)
    with e.loop(first, eights, LANES) as p:
        with e.loop(i64(0), i64(LANES)) as i:
            for h, dots in enumerate(dots_at(b.add(p, i))):
                e.store8(dots, e.at(unsummed, b.mul(i, i64(LANES)), h * LANES * LANES))
        for h in heads:
            eight = e.sums8([e.load8(e.at(unsummed, (h * LANES + i) * LANES)) for i in range(LANES)])
            e.store8(eight, e.at(score_row[h], p))
    with e.loop(eights, length) as p:
        for h, dots in enumerate(dots_at(p)):
            b.store(e.sum8(dots), e.at(score_row[h], p))
    for h in heads:
        with e.loop(length, full) as p:
            b.store(f32(-math.inf), e.at(score_row[h], p))
        best, total = e.var(e.const8(-math.inf)), e.var(e.const8(0.0))
        with e.loop(i64(0), full, LANES) as p:
            score = e.load8(e.at(score_row[h], p))
            e.set(best, b.select(b.fcmp_ordered(">", score, e.get(best)), score, e.get(best)))
        top = e.splat(e.max8(e.get(best)))
        with e.loop(i64(0), full, LANES) as p:
            weight = e.exp8(b.fsub(e.load8(e.at(score_row[h], p)), top))
            e.store8(weight, e.at(score_row[h], p))
            e.set(total, b.fadd(e.get(total), weight))
        b.store(e.sum8(e.get(total)), e.at(norms, h))
    for place in range(0, shape.together * shape.head_dim, LANES):
        e.store8(e.const8(0.0), e.at(queries, place))
    return e.finish()


def _weighted(module: ir.Module, shape: Shape, cell: ir.Type) -> ir.Function:
    """Emit a function that adds one row's weighted values from position `first` on, then divides by `norms`."""
    e = Emitter(module, "attention_sums", [f32p, i32p, i64, i64, cell, f32p, i64, f32p])
    sums, path, first, length, all_values, scores, lds, norms = e.fn.args
    b, heads, values = e.b, range(shape.together), _Cells(e, shape, all_values, path, length)
    for part in _parts(e, shape):
        places = {(h, j): e.at(sums, h * shape.head_dim + j * LANES) for h in heads for j in part}
        acc = {at: e.var(e.load8(place)) for at, place in places.items()}
        with e.loop(first, length) as p:
            values.fetch(p, part)
            value = values.vectors(p)
            weights = [e.splat(b.load(e.at(scores, b.mul(lds, i64(h)), p))) for h in heads]
            for j in part:
                v = value(j)
                for h in heads:
                    e.set(acc[h, j], e.fma(weights[h], v, e.get(acc[h, j])))
        for (h, j), place in places.items():
            e.store8(b.fdiv(e.get(acc[h, j]), e.splat(b.load(e.at(norms, h)))), place)
    return e.finish()


def _shared_scores(module: ir.Module, shape: Shape, cell: ir.Type) -> ir.Function:
    """Emit a function that scores a bundle's rows at the `shared` positions that they have in common."""
    e = Emitter(module, "attention_shared_scores", [f32p, i64, i64, i32p, i64, cell, f32p, i64])
    queries, ldw, rows, path, shared, all_keys, scores, lds = e.fn.args
    b, keys = e.b, _Cells(e, shape, all_keys, path, shared)
    with e.loop(i64(0), shared, LANES) as p:
        key = keys.for_many(p, LANES)
        eight = [key(i64(i)) for i in range(LANES)]
        with e.loop(i64(0), rows) as r:
            keys.fetch_share(p, LANES, r, rows)
            e.store8(e.sums8(_dots(e, shape, e.at(queries, b.mul(r, ldw)), eight)), e.at(scores, b.mul(r, lds), p))
    return e.finish()


def _shared_sums(module: ir.Module, shape: Shape, cell: ir.Type) -> ir.Function:
    """Emit a function that adds the weighted values of the shared positions to each row's sums."""
    e = Emitter(module, "attention_shared_sums", [f32p, i64, i64, i32p, i64, cell, f32p, i64])
    sums, ldw, rows, path, shared, all_values, scores, lds = e.fn.args
    b, values = e.b, _Cells(e, shape, all_values, path, shared)
    with e.loop(i64(0), shared, SPAN) as p:
        span = values.for_many(p, SPAN)
        with e.loop(i64(0), rows) as r:
            values.fetch_share(p, SPAN, r, rows)
            for part in _parts(e, shape):
                places = {j: e.at(sums, b.mul(r, ldw), j * LANES) for j in part}
                acc = {j: e.var(e.load8(place)) for j, place in places.items()}
                with e.loop(i64(0), i64(SPAN)) as i:
                    weight, value = e.splat(b.load(e.at(scores, b.mul(r, lds), p, i))), span(i)
                    for j in part:
                        e.set(acc[j], e.fma(weight, value(j), e.get(acc[j])))
                for j, place in places.items():
                    e.store8(e.get(acc[j]), place)
    return e.finish()


class Attention:
    """Emits attention into a forward pass. `short` means that the KV cache holds bfloat16."""

    def __init__(self, e: Emitter, shape: Shape, short: bool, rows: Sequence[ir.Value]) -> None:
        """`rows` is (count, positions, paths, path stride). Rows are bundled here, once for all layers."""
        self._e, self._shape, self._rows = e, shape, rows
        # A browser has too few registers for bundles.
        self._most = 1 if e.wasm else shape.bundle
        self._part = self._attend(i16p if short else f32p)
        self._tops, self._shared = (e.b.alloca(i64, e.b.add(rows[0], i64(1))) for _ in range(2))
        self._bundles = self._bundle()

    def emit(self, team: ir.Value, wide: ir.Value, ldw: int, room: Sequence[ir.Value]) -> None:
        """Emit one layer's attention. The output overwrites the queries in `wide`.

        `room` is (keys, values, slot stride between heads, score buffer, score buffer stride).
        """
        given = [self._bundles, self._tops, self._shared, wide, i64(ldw), *self._rows[1:], *room]
        units = self._e.b.mul(self._bundles, i64(self._shape.heads // self._shape.together))
        share(self._e, team, self._part, given, units)

    def _bundle(self) -> ir.Value:
        """Record each bundle's first row and number of shared positions. Returns the number of bundles."""
        e, b, (rows, positions, paths, ldp) = self._e, self._e.b, self._rows
        count = e.var(i64(0))
        b.store(i64(0), self._tops)
        with e.loop(i64(0), rows) as r:
            last = b.sub(e.get(count), i64(1))
            same, joins = e.var(i64(0)), e.var(ir.IntType(1)(0))
            if self._most > 1:
                with b.if_then(b.icmp_signed(">", r, i64(0))):
                    top = b.load(e.at(self._tops, last))
                    most = least(b, b.load(e.at(self._shared, last)), _length(e, positions, r))
                    e.set(same, self._common(e.at(paths, b.mul(top, ldp)), e.at(paths, b.mul(r, ldp)), most))
                    alike = b.icmp_signed(">=", b.add(e.get(same), i64(MAX_UNSHARED)), _length(e, positions, top))
                    e.set(joins, b.and_(alike, b.icmp_signed("<", b.sub(r, top), i64(self._most))))
            with b.if_else(e.get(joins)) as (then, otherwise):
                with then:
                    b.store(e.get(same), e.at(self._shared, last))
                with otherwise:
                    b.store(r, e.at(self._tops, e.get(count)))
                    b.store(_length(e, positions, r), e.at(self._shared, e.get(count)))
                    e.set(count, b.add(e.get(count), i64(1)))
        b.store(rows, e.at(self._tops, e.get(count)))
        return e.get(count)

    def _common(self, one: ir.Value, other: ir.Value, most: ir.Value) -> ir.Value:
        """Return the length of the common prefix of two paths, up to `most` slots."""
        e, b = self._e, self._e.b
        same = e.var(most)
        with e.loop(i64(0), most) as p:
            differ = b.icmp_signed("!=", b.load(e.at(one, p)), b.load(e.at(other, p)))
            e.set(same, least(b, e.get(same), b.select(differ, p, most)))
        return e.get(same)

    def _attend(self, cell: ir.Type) -> ir.Function:
        """Emit attention for a range of work units, each a (group of query heads, bundle) pair.

        All bundles of one KV head run before the next head: they may share keys, which then stay in the CPU cache.
        """
        module, shape, together = self._e.module, self._shape, self._shape.together
        e = Part(module, "attend", [i64, i64p, i64p, f32p, i64, i32p, i32p, i64, cell, cell, i64, f32p, i64])
        bundles, tops, all_shared, wide, ldw, positions, all_paths, ldp, keys, values, pool, all_scores, lds = e.given
        b = e.b
        scores = e.at(all_scores, b.mul(b.mul(e.worker, i64(together * self._most)), lds))
        norms = b.bitcast(e.entry.alloca(ir.ArrayType(f32, together * self._most)), f32p)
        with e.loop(e.first, e.last) as unit:
            head, bundle = b.mul(b.sdiv(unit, bundles), i64(together)), b.srem(unit, bundles)
            plane = b.mul(b.sdiv(head, i64(shape.heads // shape.kv_heads)), b.mul(pool, i64(shape.head_dim)))
            top = b.load(e.at(tops, bundle))
            rows = b.sub(b.load(e.at(tops, bundle, 1)), top)
            queries = e.at(wide, b.mul(top, ldw), b.mul(head, i64(shape.head_dim)))
            paths, spans = e.at(all_paths, b.mul(top, ldp)), b.and_(b.load(e.at(all_shared, bundle)), i64(-SPAN))
            shared = b.select(b.icmp_signed(">", rows, i64(1)), spans, i64(0))
            for cells, for_all, for_each in ((keys, _shared_scores, _weights), (values, _shared_sums, _weighted)):
                if self._most > 1:
                    given = [queries, ldw, rows, paths, shared, e.at(cells, plane), scores, lds]
                    b.call(for_all(module, shape, cell), given)
                with e.loop(i64(0), rows) as r:
                    length = _length(e, positions, b.add(top, r))
                    given = [e.at(queries, b.mul(r, ldw)), e.at(paths, b.mul(r, ldp)), shared, length]
                    given += [e.at(cells, plane), e.at(scores, b.mul(r, lds)), lds, e.at(norms, r)]
                    b.call(for_each(module, shape, cell), given)
        return e.finish()
