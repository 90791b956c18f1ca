"""The dimensions of a context that all sessions of a model share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ._footprint import F16_BYTES, Footprint
from .structs import FLASH_ATTENTION_ON

MAX_LEAVES = 32
"""Temporary sequences for the branches of draft trees."""
BATCH_ROWS = 512
"""Maximum rows in a forward pass. Smaller batches leave a GPU idle."""
OUTPUT_ROWS = 64
"""Maximum rows with logits in a forward pass."""
CACHE_TYPES = {"f16": (1, 2.0), "q8_0": (8, 34 / 32), "q4_0": (2, 18 / 32)}
"""ggml's type id and the bytes per element, for each of `compute.KV_CACHE_TYPES`."""


@dataclass(frozen=True, slots=True)
class SharedShape:
    """The size of a KV cache for many sessions. It is allocated once, and never grows."""

    cells: int
    """Positions of all sessions together."""
    sessions: int
    """Sessions that the cache holds at one time. They have the first sequence ids."""
    spare: int
    """Further sequences, for the leaves of trees and for copying blocks."""
    snapshots: int = 0
    """Recurrent states that llama.cpp keeps of each sequence's last pass, to undo rejected drafts."""
    cache_type: str = "f16"
    separate: bool = False
    """Whether each sequence has its own `cells`. Sequences then cannot share any."""

    @property
    def copies(self) -> int:
        """How many times the `cells` are allocated."""
        return self.sessions + self.spare if self.separate else 1

    def apply(self, params: Any) -> None:
        """Set the fields of a `llama_context_params`."""
        params.n_ctx = self.cells * self.copies
        params.n_seq_max = self.sessions + self.spare
        params.n_rs_seq = self.snapshots
        params.n_batch = params.n_ubatch = BATCH_ROWS
        params.n_outputs_max_per_seq = OUTPUT_ROWS
        params.n_outputs_max = max(OUTPUT_ROWS, params.n_seq_max)
        params.type_k = params.type_v = CACHE_TYPES[self.cache_type][0]
        if self.cache_type != "f16":
            params.flash_attn_type = FLASH_ATTENTION_ON  # Nothing else reads quantized values.
        params.kv_unified = not self.separate
        params.swa_full = False

    def position_bytes(self, footprint: Footprint) -> int:
        """Return the bytes of one cell in the full-attention layers; at least 1."""
        return max(1, self._scaled(footprint.whole))

    def cell_bytes(self, footprint: Footprint) -> int:
        """Return the bytes that each of the `cells` adds to the cache."""
        return self.copies * self.position_bytes(footprint)

    def checkpoint_bytes(self, footprint: Footprint) -> int:
        """Return the bytes of one sequence's recurrent state and sliding window."""
        return footprint.state + self._scaled(footprint.sliding) * footprint.window

    def bytes(self, footprint: Footprint) -> int:
        """Return the bytes of the whole cache, without compute buffers."""
        sequences = self.sessions + self.spare
        window_cells = min(self.cells, sequences * footprint.window + BATCH_ROWS)
        states = sequences * (1 + self.snapshots) * footprint.state
        return self.cells * self.cell_bytes(footprint) + window_cells * self._scaled(footprint.sliding) + states

    def _scaled(self, f16_bytes: int) -> int:
        return int(f16_bytes * CACHE_TYPES[self.cache_type][1] / F16_BYTES)
