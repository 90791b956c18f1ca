"""Batch-invariant tree attention for all model families in transformers.

Each row attends to the cache slots on its own path in the draft tree, in path order. Its sums and their
padding then depend only on that path, so drafts, the batch and the cache's history cannot change its bits. This costs a
copy of each path and one call per leaf, so a GPU reads the cache in place instead (see :mod:`._in_place`).

transformers calls :func:`attend` in place of a family's own attention, with that family's options: scaling, a sliding
window, soft-capped scores, sinks and a relative position bias.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from transformers import AttentionInterface

from ._in_place import Span

NAME = "dsdp_paths"
BUCKET = 256  # a row's attended range is padded to multiples of this many positions
UNSET = -1  # the caller did not pass a window
ALIGNED = 8  # fast kernels need sizes that are multiples of this

Pool = tuple[torch.Tensor, ...]


class Cache:
    """The KV cache: keys and values, [slots, heads, size], for each attention layer.

    A layer's pool is allocated on first use, when its shapes become known. The last slot is for padding rows.
    """

    def __init__(self, slots: int, in_place: bool = False) -> None:
        """`in_place`: attention reads the cache without gathering paths, which is not batch-invariant."""
        self.spare, self.in_place = slots, in_place
        self._pools: dict[Hashable, Pool] = {}

    @property
    def position_bytes(self) -> int:
        """Bytes per slot, across all layers that have run so far."""
        return sum(part[0].nbytes for pool in self._pools.values() for part in pool)

    def pool(self, layer: Hashable, key: torch.Tensor, value: torch.Tensor | None = None) -> Pool:
        """Return the layer's pool, allocating it to match `key` and `value`, [1, heads, rows, size], if needed."""
        if layer not in self._pools:
            parts = [key] if value is None else [key, value]
            self._pools[layer] = tuple(_lazy_zeros(new, self.spare + 1, new.shape[1], new.shape[3]) for new in parts)
        return self._pools[layer]


def _lazy_zeros(like: torch.Tensor, *shape: int) -> torch.Tensor:
    """Return zeros with the type and device of `like`. On a CPU, a page takes memory only once it is written."""
    if like.device.type != "cpu":
        return like.new_zeros(shape)
    # PyTorch would write every zero. NumPy gets pages that the operating system zeroes on first use.
    data = np.zeros((*shape[:-1], shape[-1] * like.element_size()), np.uint8)
    return torch.from_numpy(data).view(like.dtype)


@dataclass(frozen=True)
class ByDistance:
    """An attention bias by distance from the row: [rows, heads, distances]. Greater distances have no bias."""

    table: torch.Tensor


@dataclass(frozen=True)
class Group:
    """Rows that attend to subsets of the same slots."""

    rows: torch.Tensor  # [n]
    seen: torch.Tensor  # attention mask, bool [n, 1, 1, width]
    places: torch.Tensor  # all slots that they attend to, or only those that differ from the previous group's
    differ: torch.Tensor | None  # indices of the differing slots; None: `places` is complete
    begin: int = 0  # the position of the first slot


class Plan:
    """The attention metadata for one forward pass: each row's cache slot and path."""

    def __init__(self, cache: Cache, slots: np.ndarray, paths: np.ndarray, lengths: np.ndarray, rows: int) -> None:
        """`slots` [n]: each row's cache slot. `lengths` [n]: its path length. `paths` [n, longest]: the slots on its
        path. `rows`: the batch size; rows beyond n are padding.
        """
        self.cache = cache
        self._device = torch.device("cpu")
        self._slots = np.concatenate([slots, np.full(rows - len(slots), cache.spare)]).astype(np.int64)
        self._paths, self._lengths = paths, lengths
        self._spans: dict[int | None, Span] = {}
        self._groups: dict[int | None, list[Group]] = {}
        self._calls = Counter[torch.nn.Module]()

    def to(self, device: torch.device) -> Plan:
        """Create this plan's tensors on `device` from now on, and return self."""
        self._device = device
        self.slots = self._tensor(self._slots)
        return self

    def pool(self, module: torch.nn.Module, key: torch.Tensor, value: torch.Tensor | None = None) -> Pool:
        """Return a separate `Cache.pool` for each call by a module, as some attend twice or serve several layers."""
        self._calls[module] += 1
        return self.cache.pool((module, self._calls[module]), key, value)

    def paths(self) -> list[tuple[int, torch.Tensor]]:
        """Return (row, slots on its path) for each non-padding row, parents first."""
        rows = np.argsort(self._lengths, kind="stable").tolist()
        return [(row, self._tensor(self._paths[row, : self._lengths[row]].astype(np.int64))) for row in rows]

    def span(self, window: int | None) -> Span:
        """Return the slots that any row attends to, if each sees only the last `window` positions of its path."""
        if window not in self._spans:
            self._spans[window] = Span(self._paths, self._lengths, window, self._tensor)
        return self._spans[window]

    @cached_property
    def _rows_by_leaf(self) -> dict[int, list[int]]:
        return _group_by_leaf(self._paths, self._lengths)

    def groups(self, window: int | None) -> list[Group]:
        """Group the non-padding rows, if each sees only the last `window` positions of its path."""
        if window not in self._groups:
            parts: dict[tuple[int, int, int], list[int]] = defaultdict(list)
            for leaf, rows in self._rows_by_leaf.items():
                for row in rows:
                    length = int(self._lengths[row])
                    begin = 0 if window is None else max(0, length - window) // BUCKET * BUCKET
                    parts[leaf, begin, -(-length // BUCKET) * BUCKET].append(row)
            self._groups[window], before = [], np.empty(0, np.int64)
            for (leaf, begin, end), rows in sorted(parts.items(), key=lambda part: part[0][1:]):
                slots = np.full(end - begin, self.cache.spare, np.int64)
                known = self._paths[leaf, begin : min(end, int(self._lengths[leaf]))]
                slots[: len(known)] = known
                mask = self._mask(rows, begin, end, window)
                self._groups[window].append(self._group(rows, mask, slots, before, begin))
                before = slots
        return self._groups[window]

    def _mask(self, rows: Sequence[int], begin: int, end: int, window: int | None) -> np.ndarray:
        at, lengths = np.arange(begin, end), self._lengths[list(rows)][:, None]
        mask = at < lengths
        return mask if window is None else mask & (at >= lengths - window)

    def _group(self, rows: Sequence[int], mask: np.ndarray, slots: np.ndarray, before: np.ndarray, begin: int) -> Group:
        differ = None
        if len(before) == len(slots):
            found = np.flatnonzero(before != slots)
            if len(found) < len(slots) // 2:  # branches of one tree
                differ, slots = self._tensor(found), slots[found]
        to_device = self._tensor
        return Group(to_device(np.array(rows)), to_device(mask[:, None, None]), to_device(slots), differ, begin)

    def _tensor(self, values: np.ndarray) -> torch.Tensor:
        return torch.from_numpy(values).to(self._device)


def _group_by_leaf(paths: np.ndarray, lengths: np.ndarray) -> dict[int, list[int]]:
    """Group rows by the longest row whose path extends theirs, and which therefore covers all of their slots."""
    by_leaf: dict[int, list[int]] = {}
    for row in np.argsort(-lengths, kind="stable").tolist():
        length = lengths[row]
        for leaf, rows in by_leaf.items():
            if np.array_equal(paths[leaf, :length], paths[row, :length]):
                rows.append(row)
                break
        else:
            by_leaf[row] = [row]
    return by_leaf


def window_of(module: torch.nn.Module) -> int | None:
    """Return a layer's sliding window for families that apply it only in masks, ignored here (PhiMoE, Qwen2-MoE)."""
    config = module.config
    types = getattr(config, "layer_types", None)
    if types is not None and types[module.layer_idx] != "sliding_attention":
        return None
    window: int | None = getattr(config, "sliding_window", None)
    return window


def attend(
    module: torch.nn.Module,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: torch.Tensor | None,
    scaling: float | None = None,
    sliding_window: int | None = UNSET,
    softcap: float | None = None,
    s_aux: torch.Tensor | None = None,
    dsdp_plan: Plan | None = None,
    dsdp_chosen: torch.Tensor | None = None,
    position_bias: ByDistance | None = None,
    sinks: torch.Tensor | None = None,
    **_: Any,
) -> tuple[torch.Tensor, None]:
    """Compute attention for transformers: query [1, heads, rows, size] -> [1, rows, heads, size].

    `dsdp_plan` is a keyword argument of the model call that transformers passes down; raises RuntimeError if a family
    does not. `dsdp_chosen`, bool [rows, longest], restricts each row to some positions of its path. `s_aux` has one
    sink per head. `sinks`, [1, heads, rows, 1], is used together with `position_bias`.
    """
    if dsdp_plan is None:
        raise RuntimeError(f"{type(module).__name__} does not pass keyword arguments to its attention")
    if not isinstance(position_bias, ByDistance | None):
        raise RuntimeError(f"{type(module).__name__} adds an attention bias that does not support draft trees")
    pools = dsdp_plan.pool(module, key, value)
    for pool, new in zip(pools, (key, value)):
        pool[dsdp_plan.slots] = new[0].transpose(0, 1)
    heads, rows, size = query.shape[1:]
    scaling = size**-0.5 if scaling is None else scaling
    # Query heads that share a key head form one block, whose size depends on the model and not on the batch.
    queries = query[0].transpose(0, 1).reshape(rows, key.shape[1], heads // key.shape[1], size)
    out = queries.new_zeros(*queries.shape[:3], value.shape[-1])
    gathered: tuple[torch.Tensor, ...] = ()
    window = window_of(module) if sliding_window == UNSET else sliding_window
    if dsdp_plan.cache.in_place:
        span, table = dsdp_plan.span(window or None), None if position_bias is None else position_bias.table
        sink = s_aux if sinks is None else sinks[0, :, :, 0].T
        out[: span.rows] = span.attend(queries, pools, scaling, softcap, sink, dsdp_chosen, table)
        return out.reshape(1, rows, heads, -1), None
    for group in dsdp_plan.groups(window or None):
        if group.differ is None:
            gathered = tuple(pool[group.places] for pool in pools)
        else:
            for each, pool in zip(gathered, pools):
                each[group.differ] = pool[group.places]
        keys, values = (each.transpose(0, 1) for each in gathered)  # [heads, width, size]
        batch, mask = queries[group.rows], group.seen
        if dsdp_chosen is not None:
            chosen = dsdp_chosen[group.rows, group.begin : group.begin + mask.shape[-1]]
            mask = mask & F.pad(chosen, (0, mask.shape[-1] - chosen.shape[-1]))[:, None, None]
        if position_bias is not None:
            for row, one in zip(group.rows.tolist(), mask):
                sink = None if sinks is None else sinks[0, :, row]
                out[row] = _biased(queries[row], keys, values, one, scaling, position_bias.table[row], sink)
            continue
        if softcap is not None:
            # One row at a time, because a matmul of several rows would sum in a different order.
            capped = [_capped(row, keys, values, one, scaling, softcap, s_aux) for row, one in zip(batch, mask)]
            out[group.rows] = torch.stack(capped)
            continue
        if s_aux is not None:
            batch, keys, values, mask = _with_sinks(batch, keys, values, mask, s_aux / scaling)
        out[group.rows] = _fused(batch, keys, values, mask, scaling)[:, :, : out.shape[2], : out.shape[3]]
    return out.reshape(1, rows, heads, -1), None


def _fused(
    queries: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, mask: torch.Tensor, scaling: float
) -> torch.Tensor:
    """Run PyTorch's fused attention, and return [n, heads, at least share, at least the values' size].

    Its fast kernels compute each row independently, but need keys and values of equal size. The fallback kernel accepts
    any size, but is not batch-invariant. The threads' buffers are contiguous and sized by `share`, which is padded
    because a misaligned buffer sums in a different order.
    """
    queries = F.pad(queries, (0, 0, 0, -queries.shape[2] % ALIGNED))
    if keys.shape[-1] != values.shape[-1]:
        size = max(keys.shape[-1], values.shape[-1])
        queries, keys, values = (F.pad(each, (0, size - each.shape[-1])) for each in (queries, keys, values))
    keys, values = (each.expand(len(queries), -1, -1, -1) for each in (keys, values))
    return F.scaled_dot_product_attention(queries, keys, values, attn_mask=mask, scale=scaling)


def _with_sinks(
    queries: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, mask: torch.Tensor, sinks: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]:
    """Append an attention sink (GPT-OSS): an extra position whose score is the head's sink and whose value is zero.

    Heads that share keys have separate sinks, so each gets an extra dimension that is 1 in only its own queries.
    """
    heads, width, size = keys.shape
    share = queries.shape[2]
    own = torch.eye(share, dtype=queries.dtype, device=queries.device).expand(len(queries), heads, -1, -1)
    keys, values = (F.pad(each, (0, share, 0, ALIGNED)) for each in (keys, values))
    keys[:, width, size:] = sinks.view(heads, share)
    mask = F.pad(mask, (0, ALIGNED))
    mask[..., width] = True
    return torch.cat([queries, own], -1), keys, values, mask


def _capped(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    mask: torch.Tensor,
    scaling: float,
    softcap: float,
    sinks: torch.Tensor | None,
) -> torch.Tensor:
    """Compute one row, [heads, share, size], with soft-capped scores (Gemma 2), which the fused attention lacks."""
    if sinks is not None:
        raise RuntimeError("attention sinks combined with soft-capped scores are not supported")
    scores = torch.tanh((queries @ keys.transpose(1, 2)).float() * (scaling / softcap)) * softcap
    return scores.masked_fill(~mask, -torch.inf).softmax(-1).to(values.dtype) @ values


def _biased(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    mask: torch.Tensor,
    scaling: float,
    bias: torch.Tensor,
    sinks: torch.Tensor | None,
) -> torch.Tensor:
    """Compute one row, [heads, share, size], with its own `bias` [heads * share, distances] and `sinks`
    [heads * share, 1] (Inkling).
    """
    scores = (queries @ keys.transpose(1, 2)).float() * scaling
    end = int(mask.nonzero()[-1, -1]) + 1  # the last visible position is the row itself
    near = min(end, bias.shape[-1])
    scores[..., end - near : end] += bias[:, :near].flip(-1).unflatten(0, scores.shape[:2])
    scores = scores.masked_fill(~mask, -torch.inf)
    if sinks is not None:
        scores = torch.cat([scores, sinks.float().unflatten(0, scores.shape[:2])], -1)
    return scores.softmax(-1)[..., : keys.shape[1]].to(values.dtype) @ values


AttentionInterface.register(NAME, attend)
