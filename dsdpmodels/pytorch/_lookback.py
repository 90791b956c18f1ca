"""Patches for family-specific modules that read earlier positions by other means than attention or `_recurrent`.

The modules' own code still runs. Each receives a row's path in the draft tree where it expects the preceding rows.
`Recurrence.windows` calls a function on the last few inputs along each row's path, and `Plan` holds the paths and KV
cache of one forward pass.
"""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from ._recurrent import Recurrence
from .attention import ByDistance, Plan


def patch_lookback_modules(decoder: Any, recurrence: Recurrence) -> None:
    """Patch the decoder's modules that are listed in `MODULES`, so that they follow draft tree paths."""
    for module in decoder.modules():
        if (adapt := MODULES.get(type(module).__name__)) is not None:
            adapt(module, recurrence)


def _relative_logits(module: Any, _: Recurrence) -> None:
    """Patch Inkling's position bias, which adds a table entry for the distance to each attention score."""
    original = module.forward

    def forward(states: Tensor, queries: Tensor, _: Tensor) -> ByDistance:
        back = -torch.arange(module.rel_extent, device=states.device)
        return ByDistance(original(states, torch.zeros_like(queries), back)[0].transpose(0, 1))

    module.forward = forward


def _relative_position_bias(module: Any, _: Recurrence) -> None:
    """Patch Inkling 2's position bias, which takes distances instead of positions."""
    original = module.forward

    def forward(states: Tensor, _: Tensor, positions: Tensor) -> ByDistance:
        distances = torch.arange(module.rel_extent, device=states.device).expand(states.shape[1], -1)
        return ByDistance(original(states, distances, positions)[0].transpose(0, 1))

    module.forward = forward


def _attention_over_layers(module: Any, _: Recurrence) -> None:
    """Keep transformers' own attention for Inkling 2's residuals, which attend to earlier layers of the same row."""
    module.config = SimpleNamespace(_attn_implementation="eager")


def _dynamic_convolution(module: Any, recurrence: Recurrence) -> None:
    """Patch Inkling 2's short convolution, whose weights depend on the row."""
    original, size = module.forward, module.conv_kernel_size
    module.forward = lambda rows, chooses, **_: recurrence.windows(original, size, 0, rows, chooses)


def _ngram_layer(module: Any, recurrence: Recurrence) -> None:
    """Patch Qwen3.8-Flash-Next's embedding of the last few tokens, and the dilated convolution over it."""
    table, size = module.ple_embedding, module.short_conv_state_len + 1
    embed, convolve = table.forward, module._short_conv
    table.forward = lambda ids, _cache, **_: recurrence.windows(
        lambda last: embed(last, None), table.ngram_size, table.eos_token_id, ids
    )
    module._short_conv = lambda rows, _cache, **_: recurrence.windows(lambda last: convolve(last, None), size, 0, rows)


class _IndexKeys:
    """The cache that an indexer uses for the row at the end of a path. It has one key for each group of positions.

    Each slot holds its position's input to that key, and the key itself if the position ends a group.
    """

    def __init__(self, inputs: Tensor, keys: Tensor, path: Tensor, group_size: int) -> None:
        self._inputs, self._keys, self._path, self._group_size = inputs, keys, path, group_size
        self._offset = (len(path) - 1) % group_size

    def get_compression_tail(self, _: int) -> Tensor:
        earlier = self._inputs[self._path[-1 - self._offset : -1]]
        return F.pad(earlier, (0, 0, 0, self._group_size - self._offset))[None]

    def update_compressed_states(self, key: Tensor, *_: Any, groups: Tensor, **__: Any) -> Tensor:
        self._inputs[self._path[-1]], self._keys[self._path[-1]] = groups[0, 0, self._offset], key[0, 0]
        # The indexer skips the last key, which only keeps the result from being empty.
        return self._keys[torch.cat([self._path[self._group_size - 1 :: self._group_size], self._path[-1:]])][None]


def _indexed_attention(module: Any, _: Recurrence) -> None:
    """Patch Qwen3.8-Flash-Next's attention, in which an indexer with its own keys selects the positions."""
    original, indexer = module.forward, module.indexer
    choose, size = indexer.forward, indexer.index_head_dim

    def forward(rows: Tensor, rope: Any, *, dsdp_plan: Plan, **kwargs: Any) -> Any:
        widths = size + sum(each.shape[-1] for each in rope), size
        inputs, keys = (each[:, 0] for each in dsdp_plan.pool(indexer, *(rows.new_empty(1, 1, 0, n) for n in widths)))
        paths = dsdp_plan.paths()
        chosen = rows.new_zeros(rows.shape[1], max(len(path) for _, path in paths), dtype=torch.bool)
        for row, path in paths:
            state, *cos_sin = (each[:, row : row + 1].clone() for each in (rows, *rope))
            counts = torch.arange(len(path) + 1, device=rows.device)[None]
            found = choose(state, cos_sin, counts, cache=_IndexKeys(inputs, keys, path, indexer.compress_ratio))
            chosen[row, found[found >= 0]] = True
        return original(rows, rope, dsdp_plan=dsdp_plan, dsdp_chosen=chosen, **kwargs)

    module.forward = forward
    # The layer builds a mask from this, which our attention ignores.
    indexer.forward = lambda hidden_states, **_: hidden_states.new_zeros(*hidden_states.shape[:2], 1, dtype=torch.int32)


MODULES: dict[str, Callable[[Any, Recurrence], None]] = {
    "InklingRelativeLogits": _relative_logits,
    "Inkling2RelativePositionBias": _relative_position_bias,
    "Inkling2BlockAttentionResidual": _attention_over_layers,
    "Inkling2DynamicShortConvolution": _dynamic_convolution,
    "Qwen4ExpTextPLELayer": _ngram_layer,
    "Qwen4ExpTextAttention": _indexed_attention,
}
"""Patch functions by module class name."""
