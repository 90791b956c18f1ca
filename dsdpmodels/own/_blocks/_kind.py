"""What a kind of block is, and the frame that its kernel is emitted in.

A kernel takes two records of 64-bit words and a team. Its *own* record says where one block's weights and memory lie.
The *common* one describes a forward. A kernel asks for words by name, and so decides what its records hold.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar, NamedTuple

import numpy as np
from llvmlite import ir

from dsdpmodels.files.gguf_blocks import Matrix
from dsdpmodels.own._steps import norm_rows
from dsdpmodels.own._trail import Route
from dsdpmodels.own.jit import Emitter, Library, f32p, i32p, i64, i64p
from dsdpmodels.own.norms import rmsnorm
from dsdpmodels.own.panels import GROUP, MANY, PRODUCT, padded
from dsdpmodels.own.team import share

from ._tensors import Tensors

Words = Mapping[str, int | np.ndarray]
"""For a record. An array stands for its address."""
MATRIX = ("product", "weights", "bytes")
"""The words of a matrix: the function that multiplies with its packing, where it lies, and its size."""
KERNEL = ir.FunctionType(ir.VoidType(), [i64p, i64p, i64p])
_GEMM = ir.FunctionType(ir.VoidType(), [*PRODUCT, i64p])


class Rows(NamedTuple):
    """Of one forward; the arrays are those of `ComputesRows.forward`."""

    route: Route
    positions: np.ndarray
    slots: np.ndarray
    paths: np.ndarray


class Size(NamedTuple):
    """What memory is made for."""

    blocks: int
    """of one kind"""
    slots: int
    max_context: int
    threads: int


class Memory:
    """What all blocks of one kind keep between forwards. This one keeps nothing."""

    def of_block(self, number: int) -> Words:
        """For the own record of the kind's block with this number."""
        return {}

    def of_forward(self, rows: Rows) -> Words:
        """For the common record."""
        return {}


@dataclass(frozen=True)
class Kind(ABC):
    """A kind of block with its sizes: all that a kernel is compiled for."""

    hidden: int
    eps: float
    exact: ClassVar[tuple[str, ...]] = ()
    """matrices that are not rounded to four bits: they are small, and decide much"""

    @property
    @abstractmethod
    def width(self) -> int:
        """Floats of `Kernel.wide` that it needs for each row; a multiple of 16."""

    @abstractmethod
    def matrices(self, tensors: Tensors) -> Mapping[str, Sequence[Matrix]]:
        """By name, the parts of each, which are packed one below the other. Reads nothing."""

    def vectors(self, tensors: Tensors) -> Mapping[str, np.ndarray]:
        """By name, float32."""
        return {}

    def memory(self, size: Size) -> Memory:
        """Raises ModelError where there is no room."""
        return Memory()

    @abstractmethod
    def emit(self, e: Kernel) -> None:
        """Add to `e.x` what the block makes of `e.normed`."""


class Product(NamedTuple):
    """Emits the products of some rows."""

    e: Emitter
    rows: ir.Value
    scratch: ir.Value
    team: ir.Value

    def __call__(
        self,
        matrix: ir.Value,
        shape: tuple[int, int],
        source: tuple[ir.Value, int],
        out: tuple[ir.Value, int],
        add: bool = False,
        expert: tuple[ir.Value, int] | None = None,
    ) -> None:
        """`matrix`: its words; `shape`: [N, K]; `source`, `out`: the first row, and the floats from one to the next.
        `expert`: which one, of how many that the matrix holds.

        Zeros are written behind the N columns, up to a multiple of 64. So of several results that lie side by side,
        the left one has to come first.
        """
        e, b = self.e, self.e.b
        gemm, weights, size = (b.load(e.at(matrix, word)) for word in range(len(MATRIX)))
        if expert is not None:
            weights = b.add(weights, b.mul(expert[0], b.sdiv(size, i64(expert[1]))))
        given = [source[0], i64(source[1]), self.rows, b.inttoptr(weights, i32p), i64(shape[1])]
        given += [i64(padded(shape[0]) // GROUP), out[0], i64(out[1]), i64(int(add)), self.scratch, self.team]
        b.call(b.inttoptr(gemm, _GEMM.as_pointer()), given)


class Kernel(Emitter):
    """Emits a block. The norm before it is emitted already."""

    def __init__(self, module: ir.Module, kind: Kind) -> None:
        super().__init__(module, "block", KERNEL.args, public=True)
        self._own, self._common, self.team = self.fn.args
        self.own_names: list[str] = []
        self.common_names: list[str] = []
        self.rows, self.wide = self.common("rows"), self.common("wide", f32p)
        self.x, self.normed = ((self.common(name, f32p), padded(kind.hidden)) for name in ("x", "normed"))
        self.product = Product(self, self.rows, self.common("scratch", f32p), self.team)
        given = [self.x[0], i64(self.x[1]), self.own("norm"), self.normed[0], i64(self.normed[1])]
        self.for_rows(norm_rows(module, rmsnorm(module, "rmsnorm", kind.hidden, kind.eps)), given, MANY)

    def own(self, name: str, kind: ir.Type = f32p) -> ir.Value:
        """A word of the own record."""
        return self._word(self._place(self._own, self.own_names, name), kind)

    def common(self, name: str, kind: ir.Type = i64) -> ir.Value:
        """A word of the common record."""
        return self._word(self._place(self._common, self.common_names, name), kind)

    def matrix(self, name: str) -> ir.Value:
        """Where the words of a matrix begin."""
        return [self._place(self._own, self.own_names, f"{name} {word}") for word in MATRIX][0]  # noqa: RUF015

    def for_rows(self, work: ir.Function, given: Sequence[ir.Value], least: int = 2) -> None:
        """A `Part` for all rows. The team helps from `least` rows on."""
        share(self, self.team, work, given, self.rows, least)

    def _place(self, record: ir.Value, names: list[str], name: str) -> ir.Value:
        if name not in names:
            names.append(name)
        return self.at(record, names.index(name))

    def _word(self, place: ir.Value, kind: ir.Type) -> ir.Value:
        return self.b.load(place) if kind == i64 else self.b.inttoptr(self.b.load(place), kind)


class Compiled(NamedTuple):
    """A kind's kernel, which is called `block`, and the names of the words in its two records."""

    library: Library
    own: Sequence[str]
    common: Sequence[str]


@lru_cache(maxsize=32)
def compile_kind(kind: Kind) -> Compiled:
    """The code is shared, and holds no state."""
    e = Kernel(ir.Module("dsdp_block"), kind)
    kind.emit(e)
    e.finish()
    return Compiled(Library(e.module), e.own_names, e.common_names)


def record(names: Sequence[str], words: Words) -> np.ndarray:
    """int64 [len(names)]. Whoever uses it has to keep the arrays among `words` alive."""
    found = (words[name] for name in names)
    return np.array([word.ctypes.data if isinstance(word, np.ndarray) else word for word in found], np.int64)
