"""Attention for GPUs: one masked call for all rows of a layer, which reads keys and values in place in the KV cache.

A row's sums then run in slot order, which depends on earlier drafts and on other sessions. So this attention is not
batch-invariant.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

SPARSE, WIDE = 4, 4096
"""If a slot range is wider than `WIDE` and fewer than 1 in `SPARSE` of its slots are used, gathering the used slots is
cheaper than reading the whole range."""


class Span:
    """The range of cache slots that one forward pass attends to. Layers with the same window share a `Span`."""

    def __init__(
        self, paths: np.ndarray, lengths: np.ndarray, window: int | None, to_device: Callable[[np.ndarray], Tensor]
    ) -> None:
        """`paths` [rows, longest] lists the cache slots that each token attends to, and `lengths` [rows] how many."""
        self.rows, self._lengths, self._to_device = len(lengths), lengths, to_device
        begins = [0 if window is None else max(0, length - window) for length in lengths.tolist()]
        self._columns = [path[begin:end] for path, begin, end in zip(paths, begins, lengths.tolist())]
        used = np.zeros(max(int(slots.max()) for slots in self._columns) + 1, bool)
        for slots in self._columns:
            used[slots] = True
        first, count = int(used.argmax()), int(used.sum())
        self._slots: slice | Tensor = slice(first, len(used))
        self._width, column = len(used) - first, np.arange(len(used)) - first
        if self._width > max(WIDE, SPARSE * count):
            self._slots, self._width, column = to_device(np.flatnonzero(used)), count, used.cumsum() - 1
        self._columns = [column[slots] for slots in self._columns]
        visible = np.zeros((self.rows, self._width), bool)
        for row, columns in enumerate(self._columns):
            visible[row, columns] = True
        self._visible = to_device(visible)
        self._masks: dict[tuple[int, torch.dtype], Tensor] = {}
        self._cached_distances: Tensor | None = None

    def attend(
        self,
        queries: Tensor,
        pools: Sequence[Tensor],
        scaling: float,
        softcap: float | None,
        sinks: Tensor | None,
        chosen: Tensor | None,
        bias: Tensor | None,
    ) -> Tensor:
        """[at least rows, key heads, queries per key, size] -> [rows, key heads, queries per key, value size].

        `pools` holds the layer's cached keys and values. `sinks`: [heads], or [at least rows, heads]. `chosen`: the
        positions that sparse attention selected, bool [at least rows, longest]. `bias`: [at least rows, heads,
        distances].
        """
        keys, values = (pool[self._slots].transpose(0, 1) for pool in pools)  # [key heads, width, size]
        rows, (groups, q_per_kv) = self.rows, queries.shape[1:3]
        # Treat query heads that share a key head as additional rows, so that the keys need not be repeated.
        flat = queries[:rows].transpose(0, 1).flatten(1, 2)
        if keys.shape == values.shape and all(option is None for option in (softcap, sinks, chosen, bias)):
            mask = self._mask(q_per_kv, flat.dtype)
            output = F.scaled_dot_product_attention(flat[None], keys[None], values[None], mask, scale=scaling)[0]
            return output.unflatten(1, (rows, q_per_kv)).transpose(0, 1)
        scores = ((flat * scaling) @ keys.mT).float().unflatten(1, (rows, q_per_kv))  # [key heads, rows, :, width]
        visible = self._visible
        if softcap is not None:
            scores = torch.tanh(scores / softcap) * softcap
        if chosen is not None:
            visible = visible & chosen[:rows].gather(1, self._to_device(self._lengths[:, None] - 1) - self._distances())
        if bias is not None:
            near = self._distances().clamp(max=bias.shape[-1])[:, None].expand(-1, groups * q_per_kv, -1)
            scores = scores + F.pad(bias[:rows], (0, 1)).gather(2, near).unflatten(1, (groups, q_per_kv)).transpose(
                0, 1
            )
        scores = scores.masked_fill(~visible[:, None], -torch.inf)
        if sinks is not None:  # a sink is an extra position whose value is zero
            each = sinks.float().view(-1, groups, q_per_kv, 1)[:rows].expand(rows, -1, -1, -1)
            scores = torch.cat([scores, each.transpose(0, 1)], -1)
        weights = scores.softmax(-1)[..., : self._width].to(values.dtype)
        return (weights.flatten(1, 2) @ values).unflatten(1, (rows, q_per_kv)).transpose(0, 1)

    def _mask(self, q_per_kv: int, dtype: torch.dtype) -> Tensor:
        """Return the additive mask, [rows * share, width]. PyTorch would convert a bool mask again in every layer."""
        if (q_per_kv, dtype) not in self._masks:
            hidden = ~self._visible.repeat_interleave(q_per_kv, 0)
            self._masks[q_per_kv, dtype] = torch.zeros_like(hidden, dtype=dtype).masked_fill_(hidden, -torch.inf)
        return self._masks[q_per_kv, dtype]

    def _distances(self) -> Tensor:
        """Return each slot's distance from the end of each row's path, [rows, width]; 0 for masked slots."""
        if self._cached_distances is None:
            distances = np.zeros((self.rows, self._width), np.int64)
            for row, columns in enumerate(self._columns):
                distances[row, columns] = np.arange(len(columns))[::-1]
            self._cached_distances = self._to_device(distances)
        return self._cached_distances
