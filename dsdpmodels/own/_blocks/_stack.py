"""Build a model's blocks from its configuration, and run a forward pass through a range of them.

Each layer has two blocks: attention or Gated DeltaNet, then an MLP. Blocks of the same `Kind` share one compiled
kernel. Loading first plans each matrix's `Packing` (weight format), then packs the weights into a `Place` (storage).
A kernel gets its arguments as two records of named values (`Words`): the block's *own*, and one that is *common* to all
blocks of its kind in a forward pass.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
from llvmlite import ir

from dsdpmodels.files._stacks import ATTENTION, DELTA, DENSE, EXPERTS
from dsdpmodels.files.gguf_blocks import Matrix
from dsdpmodels.files.hf_files import LlamaConfig
from dsdpmodels.own._trail import session_bytes
from dsdpmodels.own.jit import Emitter, Library, aligned, i64, i64p
from dsdpmodels.own.kernels import compile_product
from dsdpmodels.own.layers import LAYER
from dsdpmodels.own.matrix16 import scratch_bytes
from dsdpmodels.own.packing import FOUR, Packing, Place, check_widths, closest_packing, fitted
from dsdpmodels.own.panels import padded
from dsdpmodels.own.pool import Pool
from dsdpmodels.own.team import Team

from ._attention import AttentionKind, KeysAndValues
from ._delta import GatedDelta
from ._kind import KERNEL, MATRIX, Kind, Rows, Size, Words, compile_kind, record
from ._mlp import Dense, Mixture
from ._tensors import Tensors

KINDS: Mapping[str, Callable[[LlamaConfig, bool], Kind]] = {
    ATTENTION: AttentionKind.of, DELTA: GatedDelta.of, DENSE: Dense.of, EXPERTS: Mixture.of,
}  # fmt: skip
"""Block kind factories by their names in `Stack.layers`. The second argument: whether the KV cache holds bfloat16."""
NORMS = ("input_layernorm.weight", "post_attention_layernorm.weight")
"""The norm tensors that precede a layer's two blocks."""

Packed = tuple[Packing, Sequence[Matrix]]


@dataclass(frozen=True)
class Planned:
    """The loading plan for a block whose weights have not been read yet."""

    kind: str
    tensors: Tensors
    norm: str
    matrices: Mapping[str, Packed]
    """The matrices, in the order in which a forward pass reads them."""
    exact: Sequence[str]
    """Names of the matrices that are never quantized to four bits."""


def quantising(version: int) -> Packing:
    """Return the `:q4` packing for a version. It uses no channel importance, which is untested for these families."""
    return FOUR if version == 1 else fitted()


def plan_layer(c: LlamaConfig, tensors: Tensors, kinds: Sequence[str], q4: bool, version: int = 1) -> list[Planned]:
    """Plan a layer's two blocks. `q4` quantizes to four bits; otherwise precision is kept. Raises UnsupportedModel."""
    found = []
    for name, norm in zip(kinds, NORMS):
        kind, matrices = KINDS[name](c, False), {}
        for matrix, parts in kind.matrices(tensors).items():
            packing = quantising(version) if q4 and matrix not in kind.exact else closest_packing(parts)
            check_widths(packing, {f"the width of {matrix} in {name}": parts[0].shape[1]})
            matrices[matrix] = packing, parts
        found.append(Planned(name, tensors, norm, matrices, kind.exact))
    return found


def planned(c: LlamaConfig, weights: Mapping[str, Matrix], q4: bool, version: int = 1) -> list[list[Planned]]:
    """Return `plan_layer` for each of a model's layers."""
    assert c.stack is not None
    return [
        plan_layer(c, Tensors(weights, f"{LAYER}{number}.", c.stack.centred), kinds, q4, version)
        for number, kinds in enumerate(c.stack.layers)
    ]


def attending(c: LlamaConfig, part: range) -> int:
    """Return how many of these layers have a KV cache."""
    return len(part) if c.stack is None else sum(ATTENTION in c.stack.layers[layer] for layer in part)


def session_size(c: LlamaConfig, part: range) -> int:
    """Return the maximum bytes of one session's recurrent states in these layers."""
    if c.stack is None or c.stack.delta is None:
        return 0
    sizes, blocks = GatedDelta.of(c, False).sizes, sum(DELTA in c.stack.layers[layer] for layer in part)
    mark = sizes.strips * sizes.strip + (sizes.taps - 1) * sizes.taped
    return 4 * blocks * session_bytes(mark, sizes.taped)


class Block:
    """A block with its weights in memory."""

    def __init__(self, c: LlamaConfig, block: Planned, short: bool, place: Place) -> None:
        """`short` means that the KV cache holds bfloat16. Raises UnsupportedModel."""
        self.kind = KINDS[block.kind](c, short)
        self.deepest = max(parts[0].shape[1] for _, parts in block.matrices.values())
        words: dict[str, int | np.ndarray] = {"norm": block.tensors.norm(block.norm, c.hidden)}
        for name, (packing, parts) in block.matrices.items():
            found = _address(_product(packing.bits)), place.matrix(packing, parts), packing.size_of(parts)
            words |= zip((f"{name} {word}" for word in MATRIX), found)
        self.words: Words = {**words, **self.kind.vectors(block.tensors)}


class Forward:
    """Runs consecutive blocks and owns their state. Not safe for concurrent calls."""

    def __init__(self, blocks: Sequence[Block], slots: int, max_context: int, threads: int) -> None:
        """Raises ModelError if `slots` cache slots do not fit."""
        self._blocks, counts = blocks, Counter(block.kind for block in blocks)
        self._memories = {kind: kind.memory(Size(count, slots, max_context, threads)) for kind, count in counts.items()}
        self._compiled = {kind: compile_kind(kind) for kind in counts}
        self._common = {kind: np.zeros(len(self._compiled[kind].common), np.int64) for kind in counts}
        self._own, table, before = [], [], Counter[Kind]()
        kernels = {kind: _address(each.library.function("block")) for kind, each in self._compiled.items()}
        for block in blocks:
            kind = block.kind
            own = record(self._compiled[kind].own, {**block.words, **self._memories[kind].of_block(before[kind])})
            self._own.append(own)
            table.append([kernels[kind], own.ctypes.data, self._common[kind].ctypes.data])
            before[kind] += 1
        self._table = np.array(table, np.int64)
        self._hidden, self._width = blocks[0].kind.hidden, max(kind.width for kind in counts)
        self._scratch = aligned((threads, padded(scratch_bytes(max(b.deepest for b in blocks)) // 4)), np.float32)
        self._x = self._normed = self._wide = np.empty(0, np.float32)

    @property
    def pool(self) -> Pool | None:
        """The KV cache pool, or None if there is no attention block."""
        return next((each.pool for each in self._memories.values() if isinstance(each, KeysAndValues)), None)

    def __call__(self, team: Team, given: np.ndarray, rows: Rows, blocks: slice = slice(None)) -> np.ndarray:
        """Run the blocks on the residual stream. Input and output are float32 [rows, hidden].

        `blocks` limits the pass to that range of blocks.
        """
        count = len(given)
        for array in (rows.positions, rows.slots, rows.paths):
            assert array.dtype == np.int32 and array.flags.c_contiguous
        if len(self._x) < count:
            self._x, self._normed = (aligned((count, padded(self._hidden)), np.float32) for _ in range(2))
            self._wide = aligned((count, self._width), np.float32)
            self._x.fill(0)  # Its padding columns take part in residual sums.
        self._x[:count, : self._hidden] = given
        always: Words = {
            "rows": count, "x": self._x, "normed": self._normed, "wide": self._wide, "scratch": self._scratch,
            "scratch floats": self._scratch.shape[1],
        }  # fmt: skip
        words = {kind: {**always, **memory.of_forward(rows)} for kind, memory in self._memories.items()}
        for kind, common in self._common.items():
            common[:] = record(self._compiled[kind].common, words[kind])
        team.run(_block_runner(), self._table[blocks].ctypes.data, len(self._blocks[blocks]))
        return self._x[:count, : self._hidden].copy()


@cache
def _block_runner() -> Callable[..., None]:
    """Return `f(table, blocks, team)`, which calls each kernel. Worker threads would sleep between Python calls."""
    e = Emitter(ir.Module("dsdp_blocks"), "in_turn", [i64p, i64, i64p], public=True)
    (table, blocks, team), b = e.fn.args, e.b
    with e.loop(i64(0), blocks) as block:
        kernel, *records = (b.load(e.at(table, b.mul(block, i64(3)), word)) for word in range(3))
        b.call(b.inttoptr(kernel, KERNEL.as_pointer()), [*(b.inttoptr(each, i64p) for each in records), team])
    e.finish()
    return Library(e.module).function("in_turn")


@cache
def _product(bits: int) -> Callable[..., None]:
    """Return the matmul function for a bit width. Cached forever, since records hold its address."""
    return compile_product(bits).function(f"team_gemm_i{bits}")


def _address(function: Callable[..., None]) -> int:
    return ctypes.cast(function, ctypes.c_void_p).value or 0  # type: ignore[arg-type]  # it is a ctypes function
