"""A session's cached state, and the batch-invariant layout: one KV cache for each session.

Attention sums in cell order. Sessions that share a context (see :mod:`._shared`) fill each other's gaps, which changes
that order.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol, Self

import numpy as np

from dsdpmodels.base import CacheFull, Counters
from dsdproto.prefix import common_prefix_length
from dsdproto.roles.work import CacheLayout

from ._checkpoints import Checkpoints

STEP = 256  # cells; the library rounds up to it
INITIAL_CELLS = 512
"""Cells that a new cache starts with, if memory allows."""


class Cache(Protocol):
    """The part of `Context` that this module needs."""

    positions: int

    def clear(self) -> None: ...

    def copy_from(self, other: Self, sequence: int) -> None: ...


@dataclass(slots=True)
class Session[C: Cache]:
    """The cached state of one session."""

    context: C
    chain: list[int] = field(default_factory=list)
    """The tokens in its sequence. Change them through `truncate` and `extend`."""
    logits: dict[int, np.ndarray] = field(default_factory=dict)
    """Cached logits by position."""
    marks: Checkpoints = field(default_factory=Checkpoints)
    """Rollback checkpoints, for models whose cache cannot be truncated at any position."""
    sequence: int = 0
    """Its sequence id in the context."""
    _compared: tuple[Sequence[int], int] = field(default=((), 0), repr=False)
    """The last argument and result of `matching`, which a round calls several times."""

    def matching(self, path: Sequence[int], tail: Sequence[int] = ()) -> int:
        """Return how many leading tokens of `path`, followed by `tail`, match the chain."""
        if path is not self._compared[0] or not isinstance(path, tuple):
            self._compared = path, common_prefix_length(self.chain, path)
        length = self._compared[1]
        return length + common_prefix_length(self.chain[length:], tail) if tail and length == len(path) else length

    def truncate(self, length: int) -> None:
        """Record that the sequence ends after `length` tokens."""
        del self.chain[length:]
        self.logits = {at: row for at, row in self.logits.items() if at < length}
        self._compared = (), 0

    def extend(self, tokens: Iterable[int]) -> None:
        """Record that these tokens were computed."""
        self.chain += tokens
        self._compared = (), 0


class Sessions[C: Cache]:
    """All sessions of a model. Their caches grow with them, and together hold at most `cells` positions.

    `opens(positions)` creates an empty cache, whose size is a multiple of `STEP`. `most`: the maximum number of caches,
    if each has a fixed memory cost. `longest`: the size beyond which a cache grows only as far as needed.
    """

    def __init__(
        self,
        opens: Callable[[int], C],
        cells: int,
        counters: Counters,
        most: int | None = None,
        longest: int | None = None,
    ) -> None:
        self._open, self._cells, self._counters = opens, max(cells, STEP), counters
        self.most, self._longest = most, longest
        self._live: dict[Hashable, Session[C]] = {}  # least recently used first
        self._idle: list[C] = []

    @property
    def free(self) -> int:
        """Positions that no session holds."""
        return self._cells - sum(session.context.positions for session in self._live.values())

    @property
    def layout(self) -> CacheLayout:
        """What cached prefixes cost."""
        return CacheLayout(max_sequences=self.most)

    def before_pass(self, sessions: Collection[Session[C]]) -> None:
        """Do nothing, because no session's pass affects another."""

    def mark_idle(self, key: Hashable) -> None:
        """Do nothing, because an idle session slows no other down."""

    def get(self, key: Hashable) -> Session[C] | None:
        """Return the session, or None if it has no cache."""
        return self._live.get(key)

    def drop(self, key: Hashable) -> None:
        """Remove a session, and keep its emptied cache for reuse."""
        session = self._live.pop(key, None)
        if session is not None:
            session.context.clear()
            self._idle.append(session.context)

    def rename(self, key: Hashable, new: Hashable) -> None:
        """Transfer the cache of session `key` to session `new`."""
        session = self._live.pop(key, None)
        self.drop(new)
        if session is not None:
            self._live[new] = session

    def is_oversized(self, session: Session[C], need: int) -> bool:
        """Return whether a new session of `need` positions would get a smaller cache."""
        return self._size(object(), need, INITIAL_CELLS) < session.context.positions

    def shrink(self, session: Session[C], need: int) -> None:
        """Move a truncated session to such a cache."""
        if self.is_oversized(session, need):
            session.context = self._copy_cache(session, self._size(object(), need, INITIAL_CELLS))
            session.marks.mark_compacted(len(session.chain))

    def fork(self, key: Hashable, source: Hashable, need: int, rewind: Callable[[Session[C]], None]) -> None:
        """Make `key` a copy of `source` with capacity for `need` positions. `rewind` truncates the copy to fit.

        The library copies only whole sequences, so a short fork of a long one passes through a temporary cache.
        Raises CacheFull without changing anything.
        """
        other = self._live[source]
        size = self.admit({source: 0, key: need})[key]
        checkpoints = replace(other.marks, states=dict(other.marks.states))
        context = self._copy_cache(other, size if len(other.chain) < size else other.context.positions)
        session = Session(context, [*other.chain], marks=checkpoints)
        checkpoints.mark_compacted(len(session.chain))
        rewind(session)
        if context.positions > size:
            session.context = self._copy_cache(session, size)
            session.marks.mark_compacted(len(session.chain))
        self._live[key] = session
        self._free_idle(0)

    def reserve(self, needs: Mapping[Hashable, int]) -> list[Session[C]]:
        """Return these sessions, each with the capacity it needs. Evicts least recently used sessions if necessary.

        Raises CacheFull without changing anything.
        """
        found = [self._ensure_capacity(key, size) for key, size in self.admit(needs).items()]
        self._free_idle(0)
        return found

    def admit(self, needs: Mapping[Hashable, int]) -> dict[Hashable, int]:
        """Evict other sessions as `reserve` would, and return the new sizes of these sessions without resizing them."""
        if self.most is not None and len(needs) > self.most:
            raise CacheFull(f"this call has {len(needs)} sessions, memory holds {self.most}; split the batch")
        sizes = {key: self._size(key, need, INITIAL_CELLS) for key, need in needs.items()}
        if sum(sizes.values()) > self._cells:
            sizes = {key: self._size(key, need, 0) for key, need in needs.items()}
        total = sum(sizes.values())
        if total > self._cells:
            raise CacheFull(
                f"this call needs {total} cache positions, there are {self._cells}; split the batch, or start the node "
                "with a larger cache"
            )
        others = {key: live.context.positions for key, live in self._live.items() if key not in needs}
        held, count = total + sum(others.values()), len(needs) + len(others)
        for key, size in others.items():
            if held <= self._cells and count <= (self.most or count):
                break
            self.drop(key)
            held, count = held - size, count - 1
            self._counters.evictions += 1
        return sizes

    def _size(self, key: Hashable, need: int, min_size: int) -> int:
        """Return a cache size for `need`, doubling from `min_size` to limit reallocations. 0: no doubling."""
        current = 0 if key not in self._live else self._live[key].context.positions
        size = min_size
        while 0 < size < need:
            size *= 2
        size = max(need, min(size, self._longest or size))
        return max(current, -(-size // STEP) * STEP)

    def _ensure_capacity(self, key: Hashable, size: int) -> Session[C]:
        session = self._live.get(key)
        if session is None:
            session = Session(self._take(size))
        elif session.context.positions < size:
            smaller, session.context = session.context, self._copy_cache(session, size)
            smaller.clear()
            self._idle.append(smaller)
        self._live.pop(key, None)
        self._live[key] = session
        return session

    def _copy_cache(self, session: Session[C], size: int) -> C:
        larger = self._take(size)
        if session.chain:
            larger.copy_from(session.context, 0)
        return larger

    def _take(self, size: int) -> C:
        """Return an idle cache of this size, or a new one."""
        for cache in self._idle:
            if cache.positions == size:
                self._idle.remove(cache)
                return cache
        self._free_idle(size)
        return self._open(size)

    def _free_idle(self, size: int) -> None:
        """Free idle caches, oldest first, until a new cache of `size` positions fits."""
        while self._idle and (
            self.free - sum(cache.positions for cache in self._idle) < size
            or (self.most is not None and len(self._live) + len(self._idle) + bool(size) > self.most)
        ):
            del self._idle[0]
