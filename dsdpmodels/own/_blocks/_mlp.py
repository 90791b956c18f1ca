"""The kernel of the gated MLP, which is a block of its own and also each expert of a mixture."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from llvmlite import ir

from dsdpmodels.files._families import Experts, Mlp
from dsdpmodels.own._steps import gelu, sigmoid, silu
from dsdpmodels.own._thread_pool import RangeEmitter, parallel_for
from dsdpmodels.own.jit import LANES, Emitter, f32p, i64
from dsdpmodels.own.panels import GROUP, padded

from ._kind import Array, BlockEmitter, BlockKernel, Product, Projection

Gated = Callable[[Emitter, ir.Value, ir.Value], ir.Value]
"""Emits the activation of a vector of gates, multiplied by the up projection."""


def intermediate_stride(inner: int) -> int:
    """Return the stride in floats of an intermediate row [gate | up]."""
    return padded(2 * inner) + GROUP


def gated_activation(block: Mlp | Experts) -> Gated:
    """Return a block's activation."""
    if not isinstance(block, Experts) or block.clamp is None:
        function = silu if block.activation == "silu" else gelu
        return lambda e, gate, up: e.b.fmul(function(e, gate), up)
    alpha, limit = block.clamp

    def clamped(e: Emitter, gate: ir.Value, up: ir.Value) -> ir.Value:
        b = e.b
        high, low = e.const8(limit), e.const8(-limit)
        gate, up = (b.select(b.fcmp_ordered(">", each, high), high, each) for each in (gate, up))
        up = b.select(b.fcmp_ordered("<", up, low), low, up)
        return b.fmul(b.fmul(gate, sigmoid(e, b.fmul(gate, e.const8(alpha)))), b.fadd(up, e.const8(1.0)))

    return clamped


def emit_hidden_layer(
    product: Product,
    matrices: Sequence[ir.Value],
    shape: tuple[int, int],
    activation: Gated,
    source: Array,
    intermediate: ir.Value,
    expert: tuple[ir.Value, int] | None = None,
    bias: ir.Value | None = None,
) -> Array:
    """Emit activation(gate(source), up(source)) into the buffer `intermediate`, and return the rows of the result.

    `matrices` are gate and up, and `shape` is (inner, hidden). `bias` points to their biases, [gate | up].
    """
    inner = shape[0]
    stride = intermediate_stride(inner)
    for matrix, first in zip(matrices, (0, inner)):
        product(matrix, shape, source, (product.e.at(intermediate, first), stride), expert=expert)
    return _emit_activation(product, inner, activation, intermediate, bias)


def _emit_activation(
    product: Product, inner: int, activation: Gated, intermediate: ir.Value, bias: ir.Value | None = None
) -> Array:
    """Emit the activation of rows [gate | up], which replaces their gates."""
    stride = intermediate_stride(inner)
    e = RangeEmitter(product.e.module, product.e.module.get_unique_name("activate"), [f32p, f32p])
    with e.loop(e.first, e.last) as r, e.loop(i64(0), i64(inner), LANES) as i:
        address = e.at(e.given[0], e.b.mul(r, i64(stride)), i)
        values = [e.load8(e.at(address, first)) for first in (0, inner)]
        if bias is not None:
            values = [e.b.fadd(value, e.load8(e.at(e.given[1], i, first))) for value, first in zip(values, (0, inner))]
        e.store8(activation(e, *values), address)
    parallel_for(product.e, product.team, e.finish(), [intermediate, i64(0) if bias is None else bias], product.rows)
    return intermediate, stride


class MlpKind(BlockKernel[Mlp]):
    @property
    def width(self) -> int:
        return intermediate_stride(self.block.inner)

    @property
    def projections(self) -> Sequence[Projection]:
        inner = self.block.inner
        return Projection("gate", 0, inner), Projection("up", inner, inner)

    def emit(self, e: BlockEmitter) -> None:
        """Emit the gate and up projections into the work buffer, then the activation and the down projection."""
        m = self.block
        e.project(self)
        e.output("down", m.inner, _emit_activation(e.product, m.inner, gated_activation(m), e.wide))
