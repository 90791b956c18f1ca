"""A model's built-in draft head (multi-token prediction, as in DeepSeek-V3), which is one extra attention layer.

Its row at position p takes token p and the target's hidden state at position p - 1, and predicts token p + 1.
That depends only on the path, so its KV cache uses the same slot numbers as the target's.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

import numpy as np

from dsdpmodels.base import MAX_GUESSES, UnsupportedModel
from dsdpmodels.files._families import DRAFT_HEAD, Attention
from dsdpmodels.files._gguf.blocks import Matrix
from dsdpmodels.files._tensors import Tensors
from dsdpmodels.own._recurrent_cache import Route
from dsdpmodels.own.llama import Head, Llama
from dsdpmodels.own.packing import InMemory

from ._forward import Forward, LoadedBlock
from ._kind import Rows, StateSize
from ._plan import plan_layer

log = logging.getLogger("dsdp.models")


class DraftHead:
    """The multi-token prediction head of a `Llama`. Implements `ComputesDrafts`."""

    def __init__(self, model: Llama, weights: Mapping[str, Matrix]) -> None:
        """`weights` are the head's tensors. Raises UnsupportedModel."""
        c = model.config
        assert c.stack is not None
        top_level, layer = (Tensors(weights, DRAFT_HEAD + name, c.stack.centred) for name in ("", "layers.0."))
        self._model = model
        self._norms = [top_level.norm(f"pre_fc_norm_{name}.weight", c.hidden) for name in ("embedding", "hidden")]
        self._final = top_level.norm("norm.weight", c.hidden)
        self._merge = Head(model, top_level.matrix("fc.weight", c.hidden, 2 * c.hidden)[0])
        # The head's layer is the model's first kind of attention, followed by its last feed-forward block.
        blocks = plan_layer(c.stack, (next(c.stack.blocks(Attention)), c.stack.layers[-1][1]), layer, model.q4)
        storage = InMemory(
            sum(packing.size_of(parts) for block in blocks for packing, parts in block.matrices.values())
        )
        self._blocks = [LoadedBlock(block, 0, model.short, storage) for block in blocks]
        self.make_room()

    def make_room(self) -> None:
        """Allocate a KV cache that matches the model's current size. Raises ModelError."""
        model = self._model
        # The extra slots hold draft tokens, for which the target has none yet.
        self._forward = Forward(self._blocks, StateSize(0, model.slots + MAX_GUESSES, model.max_context, model.threads))

    def forward(
        self,
        tokens: np.ndarray,
        previous_hidden: np.ndarray,
        positions: np.ndarray,
        slots: np.ndarray,
        paths: np.ndarray,
    ) -> np.ndarray:
        """Return the head's hidden state for each row. See `ComputesDrafts`.

        `slots` holds each row's cache slot, and `paths` the slots it attends to.
        """
        halves = map(self._normed, (self._model.embed(tokens), previous_hidden), self._norms)
        rows = self._merge.logits(np.concatenate([*halves], axis=1))
        return self._normed(self._forward(self._model.team, rows, Rows(Route(), positions, slots, paths)), self._final)

    def _normed(self, rows: np.ndarray, weight: np.ndarray) -> np.ndarray:
        normed: np.ndarray = rows / np.sqrt(np.square(rows).mean(1, keepdims=True) + self._model.config.eps) * weight
        return normed


def open_draft_head(name: str, model: Llama, weights: Mapping[str, Matrix]) -> DraftHead | None:
    """Load the draft head of model `name` from its `DRAFT_HEAD` tensors. Returns None if it has no usable one."""
    if not weights:
        return None
    try:
        return DraftHead(model, weights)
    except UnsupportedModel as error:
        log.warning("%s: not using its draft head, which does not affect the output: %s", name, error)
        return None
