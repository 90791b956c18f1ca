"""State checkpoints, which let a session with recurrent layers or a sliding window roll back.

Truncating the KV cache is not enough for such models. A checkpoint is a copy of the recurrent state and the
window at one sequence length. Restoring it is exact, and later positions are recomputed.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

DIVERGENCE_MARGIN = 16
"""Positions between a checkpoint and where sequences diverge. Chat templates rewrite a prompt's last few tokens."""


@dataclass(slots=True)
class Checkpoints:
    """The checkpoints of one session. All numbers are sequence lengths in tokens."""

    states: dict[int, np.ndarray] = field(default_factory=dict)
    floor: int = 0
    """The shortest length to which truncation is valid. llama.cpp accepts shorter ones, then computes garbage."""
    packed: int = 0
    """The length at which the sliding window's KV entries were last compacted to the front of their cache."""
    prompt: int = 0
    """A pinned checkpoint position near the prompt's end, after which a chat's next turn will diverge."""
    fork: int = 0
    """A pinned checkpoint position near where a sequence diverged before, such as the end of a system prompt."""
    branches: tuple[int, ...] = ()
    """Pinned checkpoint positions that the disk cache asked for."""
    accepted: int = 0
    """The length that the next round is expected to keep. The rest are drafts."""

    @property
    def pinned(self) -> tuple[int, ...]:
        """The positions that get a checkpoint, which is evicted last."""
        return self.prompt, self.fork, *self.branches

    def before(self, length: int) -> int:
        """Return the last checkpoint at or before `length`, or 0 for the empty sequence."""
        return max([at for at in self.states if at <= length], default=0)

    def resumable_length(self, length: int) -> int:
        """Return the greatest length, up to `length`, that the session can resume from."""
        return length if length >= self.floor else self.before(length)

    def mark_compacted(self, length: int) -> None:
        """Record that the cache was restored or copied at `length`: it has no snapshots or cells before the window."""
        self.floor = self.packed = length

    def drop_after(self, length: int) -> None:
        """Drop the checkpoints beyond `length`."""
        self.states = {at: state for at, state in self.states.items() if at <= length}

    def make_room(self, length: int, committed: int, limit: int) -> None:
        """Evict a checkpoint if there are already `limit`, to make space for one at `length`.

        Older checkpoints are kept more sparsely, because long rollbacks are rare. The last checkpoint within the
        `committed` length is kept, because the next round needs it.
        """
        if len(self.states) < limit:
            return
        positions = [0, *sorted(self.states), length]
        needed = {self.prompt, self.fork, max(at for at in positions if at <= committed)}

        def eviction_cost(index: int) -> tuple[bool, bool, float]:
            before, at, after = positions[index - 1 : index + 2]
            gap = (length - before + DIVERGENCE_MARGIN) / (length - after + DIVERGENCE_MARGIN)
            return at in needed, at in self.branches, gap

        del self.states[positions[min(range(1, len(positions) - 1), key=eviction_cost)]]
