"""The dense Llama MLP block, and the mixture-of-experts block.

A mixture groups the rows of a forward pass by expert, so each expert's weights are read once. An expert's output for a
row does not depend on its other rows. Each row then sums its experts' outputs in order of score, with ties going to the
lower index. Results are therefore bit-identical for any batch and any number of threads.

Each block is a `Kind`, which emits its kernel as LLVM IR. The kernel reads `e.normed`, computes in the work buffer
`e.wide`, and adds to the residual stream `e.x`. A `Part` is a function over a range that `share` divides among threads.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

from llvmlite import ir

from dsdpmodels.files._stack_names import PROJECTIONS
from dsdpmodels.files._stacks import Experts
from dsdpmodels.files.gguf_blocks import Matrix
from dsdpmodels.files.hf_files import LlamaConfig
from dsdpmodels.own._steps import sigmoid, silu_rows
from dsdpmodels.own.jit import LANES, Emitter, f32, f32p, i32, i64, i64p
from dsdpmodels.own.panels import GROUP, MANY, padded
from dsdpmodels.own.team import THREADS, Part, share

from ._kind import Kernel, Kind, Product
from ._tensors import Tensors

MIN_EXPERTS_PER_THREAD = 2
"""Active experts per thread from which threads take whole experts. With fewer, they split each expert's columns."""


def _intermediate_stride(inner: int) -> int:
    """Return the stride in floats of an intermediate row [gate | up]."""
    return padded(2 * inner) + GROUP


def _shapes(hidden: int, inner: int) -> dict[str, tuple[int, int]]:
    return dict(zip(PROJECTIONS, [(inner, hidden), (inner, hidden), (hidden, inner)]))


def _mlp(
    product: Product,
    matrices: Sequence[ir.Value],
    sizes: tuple[int, int],
    rows: tuple[tuple[ir.Value, int], ir.Value, tuple[ir.Value, int]],
    add: bool = False,
    expert: tuple[ir.Value, int] | None = None,
) -> None:
    """Emit down(silu(gate(x)) * up(x)). `sizes` is (hidden, inner); `rows` is (x, buffer for [gate | up], output)."""
    e, (hidden, inner), (source, between, out) = product.e, sizes, rows
    stride = _intermediate_stride(inner)
    for matrix, first in zip(matrices, (0, inner)):
        product(matrix, (inner, hidden), source, (e.at(between, first), stride), expert=expert)
    share(e, product.team, silu_rows(e.module, inner), [between, i64(stride)], product.rows)
    product(matrices[2], (hidden, inner), (between, stride), out, add, expert)


@dataclass(frozen=True)
class Dense(Kind):
    inner: int

    @classmethod
    def of(cls, c: LlamaConfig, short: bool) -> Dense:
        return cls(c.hidden, c.eps, c.intermediate)

    @property
    def width(self) -> int:
        return _intermediate_stride(self.inner)

    def matrices(self, tensors: Tensors) -> Mapping[str, Sequence[Matrix]]:
        shapes = _shapes(self.hidden, self.inner)
        return {name: tensors.matrix(f"mlp.{name}_proj.weight", *shape) for name, shape in shapes.items()}

    def emit(self, e: Kernel) -> None:
        _mlp(e.product, [*map(e.matrix, PROJECTIONS)], (self.hidden, self.inner), (e.normed, e.wide, e.x), add=True)


class _Wide(NamedTuple):
    """A mixture's arrays within the work buffer `wide`.

    A *choice* is one expert selected for one row. Choices are numbered row by row; a choice's *place* is its index
    after sorting by expert.
    """

    scores: ir.Value
    """By row: the router scores of the experts, then that of the shared expert."""
    weights: ir.Value
    """By choice: the routing weight."""
    places: ir.Value
    """By choice, i64: initially its expert, then its place."""
    sources: ir.Value
    """By place, i64: the source row."""
    gathered: ir.Value
    """By place: the input row, later overwritten by the expert's output."""
    between: ir.Value
    shared_between: ir.Value
    shared: ir.Value


@dataclass(frozen=True)
class Mixture(Kind):
    experts: Experts
    exact = ("router", "shared weight")

    @classmethod
    def of(cls, c: LlamaConfig, short: bool) -> Mixture:
        assert c.stack is not None and c.stack.experts is not None
        return cls(c.hidden, c.eps, c.stack.experts)

    @property
    def _widths(self) -> _Wide:
        """Floats per row of each array."""
        x, small = self.experts, padded(2 * self.experts.chosen)
        routed = x.chosen * self.hidden, x.chosen * _intermediate_stride(x.inner)
        return _Wide(padded(x.count) + GROUP, small, small, small, *routed, _intermediate_stride(x.shared), self.hidden)

    @property
    def width(self) -> int:
        return int(sum(self._widths))

    def matrices(self, tensors: Tensors) -> Mapping[str, Sequence[Matrix]]:
        x = self.experts
        found: dict[str, Sequence[Matrix]] = {"router": tensors.matrix("mlp.gate.weight", x.count, self.hidden)}
        if x.shared:
            found["shared weight"] = tensors.matrix("mlp.shared_expert_gate.weight", 1, self.hidden)
            for name, shape in _shapes(self.hidden, x.shared).items():
                found[f"shared {name}"] = tensors.matrix(f"mlp.shared_expert.{name}_proj.weight", *shape)
        if "mlp.experts.gate_up_proj" in tensors:
            found["gate"], found["up"] = tensors.alternating("mlp.experts.gate_up_proj", x.count, x.inner, self.hidden)
        for name, (rows, depth) in _shapes(self.hidden, x.inner).items():
            if f"mlp.experts.{name}_proj" in tensors:
                found[name] = tensors.matrix(f"mlp.experts.{name}_proj", x.count * rows, depth)
            elif name not in found:
                each = (tensors.matrix(f"mlp.experts.{at}.{name}_proj.weight", rows, depth) for at in range(x.count))
                found[name] = [part for (part,) in each]
        return found

    def emit(self, e: Kernel) -> None:
        b, x, widths = e.b, self.experts, self._widths
        wide = _Wide(*(e.at(e.wide, b.mul(e.rows, i64(first))) for first in [0, *accumulate(widths[:-1])]))
        wide = wide._replace(places=b.bitcast(wide.places, i64p), sources=b.bitcast(wide.sources, i64p))
        e.product(e.matrix("router"), (x.count, self.hidden), e.normed, (wide.scores, widths.scores))
        if x.shared:
            score = e.at(wide.scores, padded(x.count)), widths.scores
            e.product(e.matrix("shared weight"), (1, self.hidden), e.normed, score)
            rows = e.normed, wide.shared_between, (wide.shared, self.hidden)
            _mlp(e.product, [e.matrix(f"shared {name}") for name in PROJECTIONS], (self.hidden, x.shared), rows)
        e.for_rows(self._choose(e.module), [wide.scores, wide.weights, wide.places], MANY)
        count, groups = self._group(e, wide)
        nobody, threads = ir.Constant(i64p, None), e.var(i64(1))
        with b.if_then(b.icmp_unsigned("!=", e.team, nobody)):
            e.set(threads, b.load(e.at(e.team, THREADS)))
        whole = b.icmp_signed(">=", count, b.mul(e.get(threads), i64(MIN_EXPERTS_PER_THREAD)))
        given = [groups, wide.sources, e.normed[0], wide.gathered, wide.between, e.product.scratch]
        given += [e.common("scratch floats"), b.select(whole, nobody, e.team), *map(e.matrix, PROJECTIONS)]
        share(e, b.select(whole, e.team, nobody), self._compute(e.module), given, count)
        given = [e.x[0], wide.scores, wide.weights, wide.places, wide.gathered, wide.shared]
        e.for_rows(self._add_up(e.module), given, MANY)

    def _choose(self, module: ir.Module) -> ir.Function:
        """Emit top-k routing for a range of rows. Weights are a softmax over the chosen experts or over all."""
        e, x = Part(module, "choose", [f32p, f32p, i64p]), self.experts
        b = e.b
        with e.loop(e.first, e.last) as r:
            scores = e.at(e.given[0], b.mul(r, i64(self._widths.scores)))
            weights, experts = (e.at(each, b.mul(r, i64(x.chosen))) for each in e.given[1:])
            top, total = b.load(e.at(scores, _argmax(e, scores, x.count))), e.var(f32(0))

            def counted(score: ir.Value, counts: bool, top: ir.Value = top, total: ir.Value = total) -> ir.Value:
                weight = b.extract_element(e.exp8(e.splat(b.fsub(score, top))), i32(0))
                if counts:
                    e.set(total, b.fadd(e.get(total), weight))
                return weight

            if not x.normalised:
                with e.loop(i64(0), i64(x.count)) as expert:
                    counted(b.load(e.at(scores, expert)), True)
            with e.loop(i64(0), i64(x.chosen)) as rank:
                expert = _argmax(e, scores, x.count)
                b.store(expert, e.at(experts, rank))
                b.store(counted(b.load(e.at(scores, expert)), x.normalised), e.at(weights, rank))
                b.store(f32(-math.inf), e.at(scores, expert))
            with e.loop(i64(0), i64(x.chosen)) as rank:
                b.store(b.fdiv(b.load(e.at(weights, rank)), e.get(total)), e.at(weights, rank))
        return e.finish()

    def _group(self, e: Kernel, wide: _Wide) -> tuple[ir.Value, ir.Value]:
        """Sort the choices by expert.

        Returns the number of active experts, and a table with three words for each: index, first place and row count.
        """
        b, x = e.b, self.experts
        following, groups = (b.bitcast(e.entry.alloca(ir.ArrayType(i64, n * x.count)), i64p) for n in (1, 3))
        choices, count, first = b.mul(e.rows, i64(x.chosen)), e.var(i64(0)), e.var(i64(0))

        def next_of(choice: ir.Value) -> ir.Value:
            counter = e.at(following, b.load(e.at(wide.places, choice)))
            b.store(b.add(before := b.load(counter), i64(1)), counter)
            return before

        with e.loop(i64(0), i64(x.count)) as expert:
            b.store(i64(0), e.at(following, expert))
        with e.loop(i64(0), choices) as choice:
            next_of(choice)
        with e.loop(i64(0), i64(x.count)) as expert:
            rows = b.load(e.at(following, expert))
            b.store(e.get(first), e.at(following, expert))
            with b.if_then(b.icmp_signed(">", rows, i64(0))):
                for word, value in enumerate((expert, e.get(first), rows)):
                    b.store(value, e.at(groups, b.mul(e.get(count), i64(3)), word))
                e.set(count, b.add(e.get(count), i64(1)))
            e.set(first, b.add(e.get(first), rows))
        with e.loop(i64(0), choices) as choice:
            place = next_of(choice)
            b.store(place, e.at(wide.places, choice))
            b.store(b.sdiv(choice, i64(x.chosen)), e.at(wide.sources, place))
        return e.get(count), groups

    def _compute(self, module: ir.Module) -> ir.Function:
        """Emit a function that runs a range of experts, each on all its rows."""
        e, x = Part(module, "experts", [i64p, i64p, f32p, f32p, f32p, f32p, i64, i64p, i64p, i64p, i64p]), self.experts
        groups, sources, normed, gathered, between, scratch, scratch_floats, team, *matrices = e.given
        b, hidden = e.b, i64(self.hidden)
        with e.loop(e.first, e.last) as group:
            expert, first, rows = (b.load(e.at(groups, b.mul(group, i64(3)), word)) for word in range(3))
            with e.loop(first, b.add(first, rows)) as place:
                row = e.at(normed, b.mul(b.load(e.at(sources, place)), hidden))
                with e.loop(i64(0), hidden, LANES) as i:
                    e.store8(e.load8(e.at(row, i)), e.at(gathered, b.mul(place, hidden), i))
            its, inner = (
                (e.at(gathered, b.mul(first, hidden)), self.hidden),
                b.mul(first, i64(_intermediate_stride(x.inner))),
            )
            product = Product(e, rows, e.at(scratch, b.mul(e.worker, scratch_floats)), team)
            _mlp(product, matrices, (self.hidden, x.inner), (its, e.at(between, inner), its), expert=(expert, x.count))
        return e.finish()

    def _add_up(self, module: ir.Module) -> ir.Function:
        """Emit a function that adds the weighted expert outputs to a range of rows of the residual stream."""
        e, x = Part(module, "add_up", [f32p, f32p, f32p, i64p, f32p, f32p]), self.experts
        stream, scores, weights, places, made, shared = e.given
        b, hidden = e.b, i64(self.hidden)
        with e.loop(e.first, e.last) as r:
            choices = [b.add(b.mul(r, i64(x.chosen)), i64(rank)) for rank in range(x.chosen)]
            terms = [
                (e.splat(b.load(e.at(weights, choice))), e.at(made, b.mul(b.load(e.at(places, choice)), hidden)))
                for choice in choices
            ]
            if x.shared:
                score = b.load(e.at(scores, b.mul(r, i64(self._widths.scores)), padded(x.count)))
                terms.append((sigmoid(e, e.splat(score)), e.at(shared, b.mul(r, hidden))))
            with e.loop(i64(0), hidden, LANES) as i:
                total, out = e.const8(0.0), e.at(stream, b.mul(r, hidden), i)
                for weight, row in terms:
                    total = e.fma(weight, e.load8(e.at(row, i)), total)
                e.store8(b.fadd(e.load8(out), total), out)
        return e.finish()


def _argmax(e: Emitter, scores: ir.Value, count: int) -> ir.Value:
    """Return the index of the first maximum score. The index is valid even if the scores are NaN."""
    b, best, top = e.b, e.var(i64(0)), e.var(f32(-math.inf))
    with e.loop(i64(0), i64(count)) as number:
        score = b.load(e.at(scores, number))
        with b.if_then(b.fcmp_ordered(">", score, e.get(top)), likely=False):
            e.set(best, number)
            e.set(top, score)
    return e.get(best)
