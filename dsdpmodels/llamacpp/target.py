"""The llama.cpp target model backend, which scores draft trees for a verifier.

If the GGUF file includes a draft head (multi-token prediction), the backend can also propose draft tokens.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence

import numpy as np

from dsdpmodels.base import CacheLayout, Choose, NumericProfile, Rows, TreeRequest

from ._chains import ChainEngine
from ._draft_head import HeadedContext
from .engine import Engine


class TreeRows:
    """The logits of one tree's nodes."""

    def __init__(self, logits: Mapping[int, np.ndarray], vocab_size: int) -> None:
        self._logits, self._vocab_size = logits, vocab_size

    def __len__(self) -> int:
        return len(self._logits)

    def row(self, node: int) -> np.ndarray:
        """Return a node's logits: float32 [vocab_size], read-only."""
        return self._logits[node][: self._vocab_size]


class LlamaCppTarget:
    """A GGUF file as a target (see `TargetBackend`)."""

    def __init__(
        self,
        name: str,
        engine: Engine,
        vocab_size: int,
        max_context: int,
        max_rows: int,
        profile: NumericProfile,
        has_head: bool = False,
    ) -> None:
        self.has_head = has_head
        self.name, self.vocab_size, self.max_context, self.max_rows = name, vocab_size, max_context, max_rows
        self.profile, self.counters, self._engine = profile, engine.counters, engine
        self.cache_layout = CacheLayout(max_sequences=engine.max_sessions)
        self.prefill_chunk = engine.prefill_chunk

    @property
    def capacity(self) -> int | None:
        """Maximum cached positions across all sessions."""
        return self._engine.capacity

    @property
    def free_slots(self) -> int:
        """Cache positions that no session holds."""
        return self._engine.free_slots

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        """Return how many leading positions of `prefix` are cached."""
        return self._engine.cached(key, prefix)

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        """Compute at most `budget` more positions of `prefix`; returns how many are now computed."""
        computed = self._engine.prefill(key, prefix, budget)
        if isinstance(context := self._engine.context_of(key), HeadedContext):
            context.read(prefix[:computed])  # The model has a draft head, so prefill that too.
        return computed

    def guess(self, key: Hashable, prefix: Sequence[int], count: int, choose: Choose) -> list[int]:
        """Return up to `count` tokens from the draft head, each picked by `choose`; none without one. See `Guesses`."""
        if not isinstance(context := self._engine.context_of(key), HeadedContext):
            return []
        count = min(count, self.max_context - len(prefix))
        return context.guess(prefix, count, lambda logits, before: choose(logits[: self.vocab_size], before))

    def score(self, requests: Sequence[TreeRequest]) -> list[Rows]:
        """Score all nodes of all requests, in a separate forward pass for each session."""
        found = self._engine.logits(requests, [range(len(request.tokens) + 1) for request in requests])
        for request in requests:
            if isinstance(context := self._engine.context_of(request.key), HeadedContext) and context.behind:
                context.read(request.prefix)  # Let the draft head process its backlog of hidden states.
        return [TreeRows(logits, self.vocab_size) for logits in found]

    def rename(self, key: Hashable, new: Hashable, length: int | None = None) -> None:
        """Transfer the cache of session `key` to session `new`, and free all positions from `length` on."""
        self._engine.rename(key, new, length)

    def share(self, key: Hashable, source: Hashable, length: int) -> None:
        """See `SharesPrefixes`. Call `cached` to learn how much was copied."""
        self._engine.share(key, source, length)

    def release(self, key: Hashable) -> None:
        """Release the session's cache."""
        self._engine.release(key)


class ChainTarget(LlamaCppTarget):
    """A target with recurrent layers, or with a short cache for its sliding window."""

    _engine: ChainEngine
    trees = False
    """Chains are more efficient: each branch of a tree needs its own forward pass when verification reaches it."""

    @property
    def max_sessions(self) -> int | None:
        """Maximum sessions whose state fits in memory, including finished ones that are still cached."""
        return self._engine.max_sessions
