"""Draft tokens with a target's built-in draft head: catch up its KV cache, then chain predictions.

The head uses the same KV cache slot numbers as the target. Imported positions lack the hidden states that it reads, so
it skips them, and sees a shorter sequence.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Protocol

import numpy as np

from dsdpmodels.base import MAX_GUESSES, Choose

from .engine import Engine


class ComputesDrafts(Protocol):
    """A draft head. Its cache has the target's slots, plus `MAX_GUESSES` for draft tokens."""

    def forward(
        self,
        tokens: np.ndarray,
        previous_hidden: np.ndarray,
        positions: np.ndarray,
        slots: np.ndarray,
        paths: np.ndarray,
    ) -> np.ndarray:
        """Like `ComputesRows.forward`, with each row's preceding hidden state, float32 [rows, hidden]."""
        ...


class DraftHeadRunner:
    """Runs a draft head alongside its target's engine."""

    def __init__(self, engine: Engine, head: ComputesDrafts, logits: Callable[[np.ndarray], np.ndarray]) -> None:
        """`logits` is the target's output head."""
        self._engine, self._head, self._logits = engine, head, logits

    def prefill(self, key: Hashable, prefix: Sequence[int]) -> None:
        """Prefill the head on the positions that the target has computed, so that its first draft is fast."""
        path = self._engine.path(key, prefix)  # The session's cache slots, by position.
        visible = self._visible(path)
        self._compute(prefix, path, visible, self._take_pending(path[visible]))

    def guess(self, key: Hashable, prefix: Sequence[int], count: int, choose: Choose) -> list[int]:
        """Return up to `count` draft tokens after `prefix`. `choose` picks each from its logits, or None to stop."""
        engine, known = self._engine, len(prefix) - 1
        count, computed = min(count, MAX_GUESSES, engine.model.max_context - len(prefix)), engine.path(key, prefix[:-1])
        if count < 1 or not 0 < len(computed) == known or not engine.has_hidden(computed[-1:])[0]:
            return []
        # The target has no slots yet for the last token and the drafts, so the head uses its extra slots.
        path = np.concatenate([computed, engine.capacity + np.arange(count, dtype=np.int32)])
        visible = self._visible(computed)
        last = len(visible)
        pending = np.append(self._take_pending(computed[visible]), last)
        visible = np.append(visible, np.arange(known, len(path)))
        hidden = self._compute(prefix, path, visible, pending)
        path = path[visible]
        drafts: list[int] = []
        while (token := choose(self._logits(hidden)[0], drafts)) is not None:
            drafts.append(token)
            if len(drafts) == count:
                break
            at = np.array([last + len(drafts)], np.int32)
            hidden = self._head.forward(np.array([token]), hidden, at, path[at], path[None])
        return drafts

    def _visible(self, path: np.ndarray) -> np.ndarray:
        """Return the positions of a path that have a hidden state, and follow one that has."""
        present = self._engine.has_hidden(path)
        present[1:] &= present[:-1]
        return np.flatnonzero(present)

    def _take_pending(self, path: np.ndarray) -> np.ndarray:
        """Return the positions of a path that the head has not processed, and mark them as processed."""
        positions = np.flatnonzero(self._engine.unread[path])
        self._engine.unread[path[positions]] = False
        return positions

    def _compute(self, text: Sequence[int], path: np.ndarray, visible: np.ndarray, pending: np.ndarray) -> np.ndarray:
        """Run the head at the positions `visible[pending]`. Returns the last output, [1, hidden]."""
        hidden = np.empty(0, np.float32)
        slots = path[visible]
        for start in range(0, len(pending), self._engine.max_rows):
            at = pending[start : start + self._engine.max_rows].astype(np.int32)
            positions = visible[at]
            previous_hidden = self._engine.hidden_in(path[np.maximum(positions - 1, 0)]) * (positions > 0)[:, None]
            tokens = np.array([text[position] for position in positions.tolist()])
            paths = np.tile(slots[: at[-1] + 1], (len(at), 1))
            hidden = self._head.forward(tokens, previous_hidden, at, slots[at], paths)
        return hidden[-1:]
