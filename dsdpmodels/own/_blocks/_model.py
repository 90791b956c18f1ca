"""A hybrid or mixture-of-experts model for the built-in engine, with the interface of `Llama`.

Each layer is two *blocks*: attention or a recurrent layer, then an MLP. A machine may hold only some layers. A pipeline
then calls `begin` on the first stage, `through` on the others, and `end` on the result; `forward` does it all at once.
Each row is one token, with its position, its KV cache slot and its *path*, the slots that it attends to.
"""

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
"""Identifies the blocks' operation order in the numeric profile, as `kernels.KERNEL_CLASS` does for the matmuls."""


class StackModel(Llama):
    """The model for a configuration with a `stack` of blocks.

    With recurrent layers, each row sent between pipeline stages ends with the first stage's `Advice`, so that all
    stages checkpoint their states at the same positions.
    """

    more_kernels = (KERNEL_CLASS,)
    trail: Trail | None
    """The cache of recurrent states, or None without recurrent layers. It plans each forward pass as a `Route`."""

    def _load(self, weights: Mapping[str, Matrix], place: Place | None) -> None:
        c, layers = self.config, planned(self.config, weights, self.q4, self.version)
        assert c.stack is not None
        self.width += len(Advice._fields) * self.recurs
        self._final = self._final + np.float32(c.stack.centred)
        # Use the whole model's packings even for a part: they determine the cache dtype, and so the exact results.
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
        """Allocate the cache; see `Llama`.

        Recurrent states are kept for as many sessions as full contexts fit in `slots`, since pipeline stages agree on
        nothing else. For an unsplit model, the caller may replace `trail`.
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
        """Return the final hidden state of each token, for an unsplit model."""
        return self.end(self._along(tokens, positions, slots, paths))

    def forward_selected(
        self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray, selected: np.ndarray
    ) -> np.ndarray:
        """See `SelectsRows`. Blocks cannot stop early, so this saves nothing."""
        return self.forward(tokens, positions, slots, paths)[selected]

    def begin(self, tokens: np.ndarray, positions: np.ndarray, slots: np.ndarray, paths: np.ndarray) -> np.ndarray:
        """Embed the tokens and run this stage's layers. Each returned row has `width` floats."""
        advice = None if self.trail is None else self.trail.advice
        rows = self._along(tokens, positions, slots, paths)
        return rows if self.trail is None else Advice.behind(rows, advice)

    def through(
        self,
        given: np.ndarray,
        positions: np.ndarray,
        slots: np.ndarray,
        paths: np.ndarray,
        layers: int | None = None,
        skipped: int = 0,
    ) -> np.ndarray:
        """Run this stage's layers, or those from `skipped` to `layers`, on rows of `width` floats."""
        rows, told = np.split(given, [self.config.hidden], axis=1)
        if self.trail is not None:
            self.trail.advice = Advice.told(told, self.slots)
        return np.column_stack([self._along(rows, positions, slots, paths, layers, skipped), told])

    def end(self, given: np.ndarray) -> np.ndarray:
        """Return what `forward` would, given the rows that the last stage returned."""
        return super().end(given[:, : self.config.hidden])

    def _along(
        self,
        given: np.ndarray,
        positions: np.ndarray,
        slots: np.ndarray,
        paths: np.ndarray,
        layers: int | None = None,
        skipped: int = 0,
    ) -> np.ndarray:
        """Return the residual stream after the blocks. `given` is token ids, or the residual stream before them."""
        compute = partial(self._through_blocks, slice(2 * skipped, layers and 2 * layers))
        rows = given, positions, slots, paths
        return compute(Route(), *rows) if self.trail is None else self.trail.forward(compute, *rows)

    def _through_blocks(self, blocks: slice, route: Route, given: np.ndarray, *places: np.ndarray) -> np.ndarray:
        rows = floats(self.embedding[given]) if given.ndim == 1 else given
        return self._blocks_forward(self.team, rows, Rows(route, *map(np.ascontiguousarray, places)), blocks)
