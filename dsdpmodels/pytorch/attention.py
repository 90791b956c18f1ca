"""One attention for all families of transformers: a row sees the cache places on its own path, in the path's order.

Neither drafts nor batch nor the history of the cache can then touch a row's bits: what it sums up is a function of its
path alone, and so is how far that is padded. That takes a copy of each path, and a call for each leaf; a GPU reads the
cache in place instead (see :mod:`._in_place`).

transformers calls :func:`attend` where a family's own code would run one of its attentions, with what that family asks
for: scaling, a window, capped scores, sinks, a bias by distance.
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
BUCKET = 256  # what a row sees begins and ends at multiples of this
UNSAID = -1  # a window that the caller does not name
ALIGNED = 8  # fast kernels want sizes that are multiples of it

Pool = tuple[torch.Tensor, ...]


class Cache:
    """Keys and values, [places, heads, size], of each attention layer; made when a layer is first met, since only then
    are their sizes known. The last place is for rows that only fill a forward up.
    """

    def __init__(self, slots: int, in_place: bool = False) -> None:
        """`in_place`: attention reads them where they lie, and promises no bits."""
        self.spare, self.in_place = slots, in_place
        self._pools: dict[Hashable, Pool] = {}

    @property
    def position_bytes(self) -> int:
        """What one place takes in all layers that were met."""
        return sum(part[0].nbytes for pool in self._pools.values() for part in pool)

    def pool(self, layer: Hashable, key: torch.Tensor, value: torch.Tensor | None = None) -> Pool:
        """The layer's pool, for keys and values like these, [1, heads, rows, size]."""
        if layer not in self._pools:
            parts = [key] if value is None else [key, value]
            self._pools[layer] = tuple(new.new_zeros(self.spare + 1, new.shape[1], new.shape[3]) for new in parts)
        return self._pools[layer]


@dataclass(frozen=True)
class ByDistance:
    """What is added to a row's scores, by how far back a position lies: [rows, heads, distances]. Beyond, nothing."""

    table: torch.Tensor


@dataclass(frozen=True)
class Group:
    """Rows that see parts of the same places."""

    rows: torch.Tensor  # [n]
    seen: torch.Tensor  # bool [n, 1, 1, width]
    places: torch.Tensor  # all that they see, or those that differ from what the group before this one sees
    differ: torch.Tensor | None  # where these differ; None: `places` holds all
    begin: int = 0  # the position of the first place


class Plan:
    """What the attention of one forward needs beside queries, keys and values."""

    def __init__(self, cache: Cache, slots: np.ndarray, paths: np.ndarray, lengths: np.ndarray, rows: int) -> None:
        """`slots`, `lengths` [n]: where each row goes, how long its path is; `paths` [n, longest]: the places on it.
        `rows` is the number of rows in the forward; those beyond n fill it up.
        """
        self.cache = cache
        self._device = torch.device("cpu")
        self._slots = np.concatenate([slots, np.full(rows - len(slots), cache.spare)]).astype(np.int64)
        self._paths, self._lengths = paths, lengths
        self._spans: dict[int | None, Span] = {}
        self._groups: dict[int | None, list[Group]] = {}
        self._calls = Counter[torch.nn.Module]()

    def to(self, device: torch.device) -> Plan:
        """The same plan; from now on its tensors are made there."""
        self._device = device
        self.slots = self._tensor(self._slots)
        return self

    def pool(self, module: torch.nn.Module, key: torch.Tensor, value: torch.Tensor | None = None) -> Pool:
        """`Cache.pool`, another one each time that a module asks: some attend twice, or serve several layers."""
        self._calls[module] += 1
        return self.cache.pool((module, self._calls[module]), key, value)

    def paths(self) -> list[tuple[int, torch.Tensor]]:
        """Each row that asks for something with the places on its path, parents first."""
        rows = np.argsort(self._lengths, kind="stable").tolist()
        return [(row, self._tensor(self._paths[row, : self._lengths[row]].astype(np.int64))) for row in rows]

    def span(self, window: int | None) -> Span:
        """What all rows see together, where each sees no more than the last `window` positions of its path."""
        if window not in self._spans:
            self._spans[window] = Span(self._paths, self._lengths, window, self._tensor)
        return self._spans[window]

    @cached_property
    def _lines(self) -> dict[int, list[int]]:
        return _lines(self._paths, self._lengths)

    def groups(self, window: int | None) -> list[Group]:
        """All rows that ask for something, where each sees no more than the last `window` positions of its path."""
        if window not in self._groups:
            parts: dict[tuple[int, int, int], list[int]] = defaultdict(list)
            for line, rows in self._lines.items():
                for row in rows:
                    length = int(self._lengths[row])
                    begin = 0 if window is None else max(0, length - window) // BUCKET * BUCKET
                    parts[line, begin, -(-length // BUCKET) * BUCKET].append(row)
            self._groups[window], before = [], np.empty(0, np.int64)
            for (line, begin, end), rows in sorted(parts.items(), key=lambda part: part[0][1:]):
                places = np.full(end - begin, self.cache.spare, np.int64)
                known = self._paths[line, begin : min(end, int(self._lengths[line]))]
                places[: len(known)] = known
                seen = self._seen(rows, begin, end, window)
                self._groups[window].append(self._group(rows, seen, places, before, begin))
                before = places
        return self._groups[window]

    def _seen(self, rows: Sequence[int], begin: int, end: int, window: int | None) -> np.ndarray:
        at, lengths = np.arange(begin, end), self._lengths[list(rows)][:, None]
        seen = at < lengths
        return seen if window is None else seen & (at >= lengths - window)

    def _group(
        self, rows: Sequence[int], seen: np.ndarray, places: np.ndarray, before: np.ndarray, begin: int
    ) -> Group:
        differ = None
        if len(before) == len(places):
            found = np.flatnonzero(before != places)
            if len(found) < len(places) // 2:  # branches of one tree
                differ, places = self._tensor(found), places[found]
        moved = self._tensor
        return Group(moved(np.array(rows)), moved(seen[:, None, None]), moved(places), differ, begin)

    def _tensor(self, values: np.ndarray) -> torch.Tensor:
        return torch.from_numpy(values).to(self._device)


def _lines(paths: np.ndarray, lengths: np.ndarray) -> dict[int, list[int]]:
    """Rows by the longest row whose path goes on from theirs: what that one sees holds what they see."""
    lines: dict[int, list[int]] = {}
    for row in np.argsort(-lengths, kind="stable").tolist():
        length = lengths[row]
        for line, rows in lines.items():
            if np.array_equal(paths[line, :length], paths[row, :length]):
                rows.append(row)
                break
        else:
            lines[row] = [row]
    return lines


def window_of(module: torch.nn.Module) -> int | None:
    """The window of a layer whose family tells it to masks alone, of which nothing comes here (PhiMoE, Qwen2-MoE)."""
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
    sliding_window: int | None = UNSAID,
    softcap: float | None = None,
    s_aux: torch.Tensor | None = None,
    dsdp_plan: Plan | None = None,
    dsdp_chosen: torch.Tensor | None = None,
    position_bias: ByDistance | None = None,
    sinks: torch.Tensor | None = None,
    **_: Any,
) -> tuple[torch.Tensor, None]:
    """Attention as transformers calls it: query [1, heads, rows, size] -> [1, rows, heads, size].

    `dsdp_plan` is a keyword argument of the model's call, which transformers hands down. Raises RuntimeError where a
    family doesn't. `dsdp_chosen`, bool [rows, longest], leaves a row only some positions of its path. `s_aux` has a
    sink for each head; `sinks`, [1, heads, rows, 1], go with a `position_bias`.
    """
    if dsdp_plan is None:
        raise RuntimeError(f"{type(module).__name__} does not hand keyword arguments on to its attention")
    if not isinstance(position_bias, ByDistance | None):
        raise RuntimeError(f"{type(module).__name__} adds a bias to its scores that knows nothing of paths")
    pools = dsdp_plan.pool(module, key, value)
    for pool, new in zip(pools, (key, value)):
        pool[dsdp_plan.slots] = new[0].transpose(0, 1)
    heads, rows, size = query.shape[1:]
    scaling = size**-0.5 if scaling is None else scaling
    # The query heads that share a key head are one block: its size is the model's, whatever the number of rows.
    queries = query[0].transpose(0, 1).reshape(rows, key.shape[1], heads // key.shape[1], size)
    out = queries.new_zeros(*queries.shape[:3], value.shape[-1])
    held: tuple[torch.Tensor, ...] = ()
    window = window_of(module) if sliding_window == UNSAID else sliding_window
    if dsdp_plan.cache.in_place:
        span, table = dsdp_plan.span(window or None), None if position_bias is None else position_bias.table
        sink = s_aux if sinks is None else sinks[0, :, :, 0].T
        out[: span.rows] = span.attend(queries, pools, scaling, softcap, sink, dsdp_chosen, table)
        return out.reshape(1, rows, heads, -1), None
    for group in dsdp_plan.groups(window or None):
        if group.differ is None:
            held = tuple(pool[group.places] for pool in pools)
        else:
            for some, pool in zip(held, pools):
                some[group.differ] = pool[group.places]
        keys, values = (some.transpose(0, 1) for some in held)  # [heads, width, size]
        asked, seen = queries[group.rows], group.seen
        if dsdp_chosen is not None:
            chosen = dsdp_chosen[group.rows, group.begin : group.begin + seen.shape[-1]]
            seen = seen & F.pad(chosen, (0, seen.shape[-1] - chosen.shape[-1]))[:, None, None]
        if position_bias is not None:
            for row, one in zip(group.rows.tolist(), seen):
                sink = None if sinks is None else sinks[0, :, row]
                out[row] = _biased(queries[row], keys, values, one, scaling, position_bias.table[row], sink)
            continue
        if softcap is not None:
            # One by one: products of several rows at a time would add up in another order.
            capped = [_capped(row, keys, values, one, scaling, softcap, s_aux) for row, one in zip(asked, seen)]
            out[group.rows] = torch.stack(capped)
            continue
        if s_aux is not None:
            asked, keys, values, seen = _with_sinks(asked, keys, values, seen, s_aux / scaling)
        out[group.rows] = _fused(asked, keys, values, seen, scaling)[:, :, : out.shape[2], : out.shape[3]]
    return out.reshape(1, rows, heads, -1), None


def _fused(
    queries: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, seen: torch.Tensor, scaling: float
) -> torch.Tensor:
    """PyTorch's own attention, [n, heads, at least share, at least the values' size].

    Its fast kernels compute each row by itself, and want keys and values of one size; the slow one, which takes any,
    computes several rows in products whose bits depend on their number. Each thread has a buffer behind that of the one
    before it, as large as `share` says; one that begins at an odd place sums up in another order.
    """
    queries = F.pad(queries, (0, 0, 0, -queries.shape[2] % ALIGNED))
    if keys.shape[-1] != values.shape[-1]:
        size = max(keys.shape[-1], values.shape[-1])
        queries, keys, values = (F.pad(some, (0, size - some.shape[-1])) for some in (queries, keys, values))
    keys, values = (some.expand(len(queries), -1, -1, -1) for some in (keys, values))
    return F.scaled_dot_product_attention(queries, keys, values, attn_mask=seen, scale=scaling)


def _with_sinks(
    queries: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, seen: torch.Tensor, sinks: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, torch.Tensor]:
    """The same with one more position, whose score is the head's own sink and whose value is nothing (GPT-OSS).

    Heads that share keys have sinks of their own, so each gets a coordinate in which its queries are 1, all others 0.
    """
    heads, width, size = keys.shape
    share = queries.shape[2]
    own = torch.eye(share, dtype=queries.dtype, device=queries.device).expand(len(queries), heads, -1, -1)
    keys, values = (F.pad(some, (0, share, 0, ALIGNED)) for some in (keys, values))
    keys[:, width, size:] = sinks.view(heads, share)
    seen = F.pad(seen, (0, ALIGNED))
    seen[..., width] = True
    return torch.cat([queries, own], -1), keys, values, seen


def _capped(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    seen: torch.Tensor,
    scaling: float,
    softcap: float,
    sinks: torch.Tensor | None,
) -> torch.Tensor:
    """One row, [heads, share, size], with scores that are capped (Gemma 2), which PyTorch's own attention lacks."""
    if sinks is not None:
        raise RuntimeError("no family has both sinks and capped scores")
    scores = torch.tanh((queries @ keys.transpose(1, 2)).float() * (scaling / softcap)) * softcap
    return scores.masked_fill(~seen, -torch.inf).softmax(-1).to(values.dtype) @ values


def _biased(
    queries: torch.Tensor,
    keys: torch.Tensor,
    values: torch.Tensor,
    seen: torch.Tensor,
    scaling: float,
    bias: torch.Tensor,
    sinks: torch.Tensor | None,
) -> torch.Tensor:
    """One row, [heads, share, size], with a `bias` [heads * share, distances] and `sinks` [heads * share, 1] of its own
    (Inkling).
    """
    scores = (queries @ keys.transpose(1, 2)).float() * scaling
    end = int(seen.nonzero()[-1, -1]) + 1  # the last that it sees is itself
    near = min(end, bias.shape[-1])
    scores[..., end - near : end] += bias[:, :near].flip(-1).unflatten(0, scores.shape[:2])
    scores = scores.masked_fill(~seen, -torch.inf)
    if sinks is not None:
        scores = torch.cat([scores, sinks.float().unflatten(0, scores.shape[:2])], -1)
    return scores.softmax(-1)[..., : keys.shape[1]].to(values.dtype) @ values


AttentionInterface.register(NAME, attend)
