"""The attention block: Llama attention with optional partial RoPE and an optional sigmoid gate on the output.

A `Kind` names a block's tensors and emits its CPU kernel as LLVM IR. The kernel reads the normalized input `e.normed`
and adds its result to the residual stream `e.x`. It gets its arguments as named values (`Words`): `e.own` reads those
of one block, such as the cache addresses from `of_block`, and `e.common` those of the pass, from `of_forward`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from llvmlite import ir

from dsdpmodels.files.gguf_blocks import Matrix
from dsdpmodels.files.hf_files import LlamaConfig
from dsdpmodels.files.rope import tables
from dsdpmodels.own._attention import Attention
from dsdpmodels.own._isa import instruction_set
from dsdpmodels.own._steps import rope_rows, sigmoid
from dsdpmodels.own.jit import LANES, aligned, f32p, i16p, i32p, i64
from dsdpmodels.own.panels import GROUP, MANY, padded
from dsdpmodels.own.pool import Pool
from dsdpmodels.own.shape import Shape
from dsdpmodels.own.team import Part

from ._kind import Kernel, Kind, Memory, Rows, Size, Words
from ._tensors import Tensors


@dataclass(frozen=True)
class AttentionKind(Kind):
    """The attention block kind. A row of the work buffer `wide` is [queries | keys | values | gates]."""

    shape: Shape
    gated: bool
    short: bool
    """Whether the KV cache holds bfloat16."""
    rope: tuple[tuple[str, object], ...]

    @classmethod
    def of(cls, c: LlamaConfig, short: bool) -> AttentionKind:
        assert c.stack is not None
        heads = c.heads, c.kv_heads, c.head_dim
        shape = Shape(1, c.hidden, *heads, 0, c.eps, head_norms=c.head_norms, unturned=c.head_dim - c.stack.rotated)
        return cls(c.hidden, c.eps, shape, c.stack.gated, short, tuple(c.rope.items()))

    @property
    def _columns(self) -> dict[str, int]:
        queries, keys = (count * self.shape.head_dim for count in (self.shape.heads, self.shape.kv_heads))
        return {"q": queries, "k": keys, "v": keys} | ({"gate": queries} if self.gated else {})

    @property
    def width(self) -> int:
        return padded(sum(self._columns.values())) + GROUP

    def matrices(self, tensors: Tensors) -> Mapping[str, Sequence[Matrix]]:
        found: dict[str, Sequence[Matrix]] = {}
        if self.gated:
            sizes = self.shape.heads, self.shape.head_dim, self.hidden
            found["q"], found["gate"] = tensors.alternating("self_attn.q_proj.weight", *sizes)
        found = {
            name: found.get(name) or tensors.matrix(f"self_attn.{name}_proj.weight", columns, self.hidden)
            for name, columns in self._columns.items()
        }
        return found | {"out": tensors.matrix("self_attn.o_proj.weight", self.hidden, self._columns["q"])}

    def vectors(self, tensors: Tensors) -> Mapping[str, np.ndarray]:
        letters = "qk" if self.shape.head_norms else ""
        return {f"{each} norm": tensors.norm(f"self_attn.{each}_norm.weight", self.shape.head_dim) for each in letters}

    def memory(self, size: Size) -> Memory:
        return KeysAndValues(self, size)

    def emit(self, e: Kernel) -> None:
        shape, cell, first = self.shape, i16p if self.short else f32p, 0
        for name, columns in self._columns.items():
            e.product(e.matrix(name), (columns, self.hidden), e.normed, (e.at(e.wide, first), self.width))
            first += columns
        positions, cache = e.common("positions", i32p), [e.own("keys", cell), e.own("values", cell), e.common("block")]
        norms = [e.own(f"{each} norm") if shape.head_norms else i64(0) for each in "qk"]
        given = [e.wide, i64(self.width), positions, e.common("slots"), e.common("cos"), e.common("sin"), *cache]
        e.for_rows(rope_rows(e.module, shape, self.short), [*given, i64(0), *norms], MANY)
        rows = [e.rows, positions, e.common("paths", i32p), e.common("longest")]
        attention = Attention(e, shape, self.short, rows, e.team, instruction_set(None, None).lanes())
        attention.emit(e.wide, self.width, [*cache, e.common("scores"), e.common("most scores")])
        if self.gated:
            e.for_rows(self._gate(e.module), [e.wide], MANY)
        e.product(e.matrix("out"), (self.hidden, self._columns["q"]), (e.wide, self.width), e.x, add=True)

    def _gate(self, module: ir.Module) -> ir.Function:
        e = Part(module, "gate_rows", [f32p])
        with e.loop(e.first, e.last) as r, e.loop(i64(0), i64(self._columns["q"]), LANES) as i:
            found = e.at(e.given[0], e.b.mul(r, i64(self.width)), i)
            e.store8(e.b.fmul(e.load8(found), sigmoid(e, e.load8(e.at(found, self.shape.qkv)))), found)
        return e.finish()


class KeysAndValues(Memory):
    """The KV cache of all attention blocks."""

    def __init__(self, kind: AttentionKind, size: Size) -> None:
        shape, cell = kind.shape, np.uint16 if kind.short else np.float32
        self.pool = Pool(size.blocks, shape.kv_heads, shape.head_dim, size.slots, cell)
        cos, sin = tables(dict(kind.rope), shape.turned, size.max_context)
        scores = aligned((shape.together * shape.bundle * size.threads, size.max_context + LANES), np.float32)
        self._always: Words = {
            "cos": cos, "sin": sin, "scores": scores, "most scores": scores.shape[1], "block": self.pool.block,
        }  # fmt: skip

    def of_block(self, number: int) -> Words:
        return dict(zip(("keys", "values"), self.pool.addresses(number)))

    def of_forward(self, rows: Rows) -> Words:
        places = {"slots": self.pool.places[rows.slots], "paths": self.pool.places[rows.paths]}
        return {**self._always, **places, "positions": rows.positions, "longest": rows.paths.shape[1]}
