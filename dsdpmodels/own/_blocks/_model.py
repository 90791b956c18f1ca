"""A model of blocks behind the interface of a `Llama`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import numpy as np

from dsdpmodels.files.gguf_blocks import Matrix, floats
from dsdpmodels.memory import MOST_CONTEXTS
from dsdpmodels.own._trail import Advice, Route, Trail
from dsdpmodels.own.jit import aligned
from dsdpmodels.own.llama import Llama
from dsdpmodels.own.matrix16 import scratch_bytes
from dsdpmodels.own.packing import InMemory, Packing, Place, closest_packing

from ._kind import Rows
from ._stack import Block, Forward, planned, quantising

KERNEL_CLASS = "dsdp-blocks-1"
"""Names the order of operations in the kinds of blocks, as `kernels.KERNEL_CLASS` does that of the products."""


class StackModel(Llama):
    """For a configuration with a `stack`. Where it has recurrent layers, a row between two pipeline stages ends in the
    head's `Advice`, so that each stage has its marks where the head has them.
    """

    more_kernels = (KERNEL_CLASS,)
    trail: Trail | None

    def _load(self, weights: Mapping[str, Matrix], place: Place | None) -> None:
        c, layers = self.config, planned(self.config, weights, self.q4, self.version)
        assert c.stack is not None
        self.width += len(Advice._fields) * self.recurs
        self._final = self._final + np.float32(c.stack.centred)
        # Of the whole model, whatever the part: they choose the form of the cache, and so the bits.
        packings = {
            packing for blocks in layers for block in blocks for name, (packing, _) in block.matrices.items()
            if name not in block.exact
        }  # fmt: skip
        self.packings = tuple(sorted(packings, key=lambda packing: packing.bits))
        held = [block for layer in self._held for block in layers[layer]]
        matrices = [matrix for block in held for matrix in block.matrices.values()]
        place = place or InMemory(sum(packing.size_of(parts) for packing, parts in matrices))
        self._blocks = [Block(c, block, self.short, place) for block in held]
        self.scratch = aligned((scratch_bytes(2 * c.hidden),), np.uint8)  # A draft head takes two rows at once.
        self._products = {}

    def make_room(self, slots: int, max_context: int, part: range | None = None) -> None:
        """See `Llama`. There are recurrent states for as many sessions as the slots hold whole contexts, since a group
        agrees on nothing else. A whole model may be given another `trail`.
        """
        self.part, self.slots = part or self._held, slots
        self.max_context = min(max_context, self.config.max_positions)
        first, last = (2 * (layer - self._held.start) for layer in (self.part.start, self.part.stop))
        self._blocks_forward = Forward(self._blocks[first:last], slots, self.max_context, self.threads)
        self.trail = Trail(min(max(1, slots // self.max_context), MOST_CONTEXTS)) if self.recurs else None
        if (pool := self._blocks_forward.pool) is not None:
            self.pool = pool

    def packing_of(self, weight: Matrix) -> Packing:
        return quantising(self.version) if self.q4 else closest_packing([weight])

    def forward(self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
        """See `Llama`."""
        return self.end(self._along(tokens, positions, slots, paths))

    def begin(self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
        """See `Llama`; the rows have `width` numbers."""
        advice = None if self.trail is None else self.trail.advice
        rows = self._along(tokens, positions, slots, paths)
        return rows if self.trail is None else Advice.behind(rows, advice)

    def through(
        self, given: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray, layers: int | None = None
    ) -> np.ndarray:
        """See `Llama`; the rows have `width` numbers."""
        rows, told = np.split(given, [self.config.hidden], axis=1)
        if self.trail is not None:
            self.trail.advice = Advice.told(told, self.slots)
        return np.column_stack([self._along(rows, positions, slots, paths, layers), told])

    def end(self, given: np.ndarray) -> np.ndarray:
        """See `Llama`."""
        return super().end(given[:, : self.config.hidden])

    def _along(
        self, given: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray, layers: int | None = None
    ) -> np.ndarray:
        """The residual stream behind the blocks, from tokens or from that before them."""
        compute, rows = partial(self._through_blocks, layers and 2 * layers), (given, positions, slots, paths)
        return compute(Route(), *rows) if self.trail is None else self.trail.forward(compute, *rows)

    def _through_blocks(self, blocks: int | None, route: Route, given: np.ndarray, *places: np.ndarray) -> np.ndarray:
        rows = floats(self.embedding[given]) if given.ndim == 1 else given
        return self._blocks_forward(self.team, rows, Rows(route, *map(np.ascontiguousarray, places)), blocks)
