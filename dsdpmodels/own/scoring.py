"""The target behind any model that computes rows: scores every node of many sessions' draft trees in one forward, and
sends the rows through the head when somebody reads them.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Protocol, runtime_checkable

import numpy as np

from dsdpmodels.base import CacheLayout, Choose, NumericProfile, Rows, TreeRequest

from ._guessing import ComputesGuesses, Guessing
from .engine import Engine, Tree
from .rows import ComputesRows, TakesRows

FEW_IDS = 1024  # that a grammar leaves: they may lie close together in the head
HEAD_ROWS = 8  # that the head takes at once: about as long as one, whose weights have to come from memory


class LazyRows:
    """The logits of one tree. A verification walk visits one path of it, so the head runs only for rows
    in demand: the row asked for together with those that the walk may ask for next, as many as cost
    little more than one.
    """

    def __init__(self, target: TreeTarget, hidden: np.ndarray, parents: Sequence[int]) -> None:
        self._target, self._hidden = target, hidden
        self._children: list[list[int]] = [[] for _ in range(len(hidden))]
        for i, parent in enumerate(parents):
            self._children[parent].append(i + 1)
        self._done: dict[int, np.ndarray] = {}

    def __len__(self) -> int:
        return len(self._hidden)

    def row(self, node: int) -> np.ndarray:
        """float32 [vocab_size], read-only."""
        if node not in self._done:
            batch = self._likely_next(node)
            logits = self._target.head_logits(self._hidden[batch])
            logits.flags.writeable = False
            self._done.update(zip(batch, logits))
        return self._done[node]

    def masked(self, node: int, allowed: np.ndarray) -> np.ndarray | None:
        """float32 [vocab_size]: the row where `allowed`, -inf elsewhere; None: better take the whole row."""
        return None if node in self._done else self._target.masked_logits(self._hidden[node], allowed)

    def _likely_next(self, node: int) -> list[int]:
        """`node` and nodes below it, nearest first, first-born children before later ones."""
        batch, layer = [node], [node]
        while layer and len(batch) < HEAD_ROWS:
            layer = [child for parent in layer for child in self._children[parent]]
            batch += [child for child in layer if child not in self._done]
        return batch[:HEAD_ROWS]


class ComputesLogits(Protocol):
    """An output head."""

    def logits(self, hidden: np.ndarray) -> np.ndarray:
        """float32 [rows, hidden] -> float32 [rows, at least the vocabulary]."""
        ...


@runtime_checkable
class ComputesSome(ComputesLogits, Protocol):
    """An output head that can leave out most ids."""

    def logits_of(self, hidden: np.ndarray, ids: np.ndarray) -> np.ndarray | None:
        """float32 [hidden] -> float32 [len(ids)], the bits of `logits`; None where they are not worth picking."""
        ...


class TreeTarget:
    """A target (see `TargetBackend`)."""

    cache_layout = CacheLayout(zero_copy=True)

    def __init__(
        self,
        name: str,
        model: ComputesRows,
        head: ComputesLogits,
        vocab_size: int,
        profile: NumericProfile,
        max_rows: int,
        draft_head: ComputesGuesses | None = None,
    ) -> None:
        """`head` covers at least `vocab_size` ids; `draft_head`: the model's own."""
        self.name, self.vocab_size, self.max_context, self.max_rows = name, vocab_size, model.max_context, max_rows
        self.profile = profile
        self._picks = head if isinstance(head, ComputesSome) else None
        self.has_head = draft_head is not None
        self.remembers = self.has_head or not isinstance(model, TakesRows)
        self._engine, self._head = Engine(model, vocab_size, max_rows, self.has_head), head
        self._guessing = draft_head and Guessing(self._engine, draft_head, self.head_logits)
        self.counters = self._engine.counters
        self.max_sessions = self._engine.max_sessions
        """whose recurrent states it holds at one time; None: the model has no such states"""

    @property
    def capacity(self) -> int:
        """Positions that all sessions together may have computed."""
        return self._engine.capacity

    @property
    def free_slots(self) -> int:
        """Cache slots that no session holds."""
        return self._engine.free_slots

    @property
    def cache_usage(self) -> float:
        """Share of the cache slots that sessions hold, 0 to 1."""
        return self._engine.cache_usage

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """How many leading positions of `prefix` are computed already."""
        return self._engine.cached(key, prefix)

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        """Compute at most `budget` more positions of `prefix`; returns how many are now computed."""
        computed = self._engine.prefill(key, prefix, budget)
        if self._guessing:
            self._guessing.read(key, prefix)
        return computed

    def guess(self, key: Hashable, prefix: Sequence[int], count: int, choose: Choose) -> list[int]:
        """See `Guesses`."""
        return self._guessing.guess(key, prefix, count, choose) if self._guessing else []

    def score(self, requests: Sequence[TreeRequest]) -> list[Rows]:
        """One forward for all requests; the head runs when rows are read."""
        trees = [Tree(r.key, r.prefix, r.tokens, r.parents, range(len(r.tokens) + 1)) for r in requests]
        states = self._engine.hidden_states(trees)
        return [LazyRows(self, hidden, r.parents) for r, hidden in zip(requests, states)]

    def head_logits(self, hidden: np.ndarray) -> np.ndarray:
        """float32 [rows, hidden] -> float32 [rows, vocab_size]."""
        self.counters.head_rows += len(hidden)
        return self._head.logits(hidden)[:, : self.vocab_size]

    def masked_logits(self, hidden: np.ndarray, allowed: np.ndarray) -> np.ndarray | None:
        """See `LazyRows.masked`."""
        if self._picks is None or np.count_nonzero(allowed) > FEW_IDS:
            return None
        ids = np.flatnonzero(allowed)
        some = self._picks.logits_of(hidden, ids)
        if some is None:
            return None
        self.counters.head_rows += 1
        row = np.full(self.vocab_size, -np.inf, np.float32)
        row[ids] = some
        return row

    def rename(self, key: Hashable, new: Hashable) -> None:
        """What is computed of one session belongs to another from now on."""
        self._engine.rename(key, new)

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        """Begin session `key` with what is computed of `source`, at most `length` positions."""
        self._engine.share(key, source, length)

    def release(self, key: Hashable) -> None:
        """Forget the session."""
        self._engine.release(key)
