"""Patches for family-specific modules that read earlier positions by other means than attention or `_recurrent`.

The modules' own code still runs. Each receives a row's path in the draft tree where it expects the preceding rows.
`Recurrence.windows` calls a function on the last few inputs along each row's path, and `Plan` holds the paths and KV
cache of one forward pass.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ._recurrent import Recurrence
from .attention import ByDistance, Plan


def patch_lookback_modules(decoder: Any, recurrence: Recurrence) -> None:
    """Patch the decoder's modules that are listed in `MODULES`, so that they follow draft tree paths."""
    for module in decoder.modules():
        if (adapt := MODULES.get(type(module).__name__)) is not None:
            adapt(module, recurrence, decoder)


def _relative_logits(module: Any, *_: Any) -> None:
    """Patch Inkling's position bias, which adds a table entry for the distance to each attention score."""
    original = module.forward

    def forward(states: Tensor, queries: Tensor, _: Tensor) -> ByDistance:
        back = -torch.arange(module.rel_extent, device=states.device)
        return ByDistance(original(states, torch.zeros_like(queries), back)[0].transpose(0, 1))

    module.forward = forward


def _dynamic_convolution(module: Any, recurrence: Recurrence, _: Any) -> None:
    """Patch Inkling 2's short convolution, whose weights depend on the row."""
    original, size = module.forward, module.conv_kernel_size
    module.forward = lambda rows, chooses, **_: recurrence.windows(original, size, 0, rows, chooses)


def _ngram_layer(module: Any, recurrence: Recurrence, _: Any) -> None:
    """Patch Qwen3.8-Flash-Next's embedding of the last few tokens, and the dilated convolution over it."""
    table, size = module.ple_embedding, module.short_conv_state_len + 1
    embed, convolve = table.forward, module._short_conv
    table.forward = lambda ids, _: recurrence.windows(
        lambda last: embed(last, None), table.ngram_size, table.eos_token_id, ids
    )
    module._short_conv = lambda rows, _: recurrence.windows(lambda last: convolve(last, None), size, 0, rows)


class _IndexKeys:
    """The key cache that an indexer uses for the row at the end of a path."""

    def __init__(self, pool: Tensor, path: Tensor) -> None:
        self._pool, self._path = pool, path

    def update_indexer(self, key: Tensor, _: int) -> Tensor:
        self._pool[self._path[-1]] = key[0, 0]
        return self._pool[self._path][None]


def _indexed_attention(module: Any, _: Recurrence, decoder: Any) -> None:
    """Patch Qwen3.8-Flash-Next's attention, in which an indexer with its own keys selects the positions."""
    original, choose, size = module.forward, module.indexer.forward, module.indexer.index_head_dim

    def forward(rows: Tensor, rope: Any, *, dsdp_plan: Plan, **kwargs: Any) -> Any:
        (pool,) = dsdp_plan.pool(module.indexer, rows.new_empty(1, 1, 0, size))
        paths = dsdp_plan.paths()
        longest = max(len(path) for _, path in paths)
        cos, sin = decoder.rotary_emb(rows, torch.arange(longest, device=rows.device)[None, None])
        chosen = rows.new_ones(rows.shape[1], longest, dtype=torch.bool)
        for row, path in paths:
            visible = chosen[row, : len(path)]
            cos_sin, keys = (cos[:, : len(path)], sin[:, : len(path)]), _IndexKeys(pool[:, 0], path)
            visible[:] = choose(rows[:, row : row + 1].clone(), cos_sin, visible[None, None, None], keys)[0, 0, 0]
        kwargs["attention_mask"] = chosen
        return original(rows, rope, dsdp_plan=dsdp_plan, dsdp_chosen=chosen, **kwargs)

    module.forward = forward
    module.indexer.forward = lambda _rows, _rope, chosen, _cache: chosen


MODULES: dict[str, Callable[[Any, Recurrence, Any], None]] = {
    "InklingRelativeLogits": _relative_logits,
    "Inkling2RelativeLogits": _relative_logits,
    "Inkling2DynamicShortConvolution": _dynamic_convolution,
    "Qwen4ExpTextPLELayer": _ngram_layer,
    "Qwen4ExpTextAttention": _indexed_attention,
}
"""Patch functions by module class name."""
