"""How much of a prefix is read at once, so that nobody else's round waits long for it (SPEC.md, clause V-7).

A piece is bounded by time, not by rows: sixty-four positions take a small model a tenth of a second, and a large one
two. But each piece streams all weights, so pieces of eight cost a large model a fifth more. A verifier that serves
nobody else therefore takes larger ones, and whoever comes meanwhile waits for one of them.
"""

from __future__ import annotations

from dataclasses import dataclass

from dsdproto.policy.batching import PREFILL_CHUNK

MOST_SECONDS = 0.2
"""That a piece should take while others wait."""
MOST_ALONE = 3.0
"""The same while nobody does: its session hears of progress within five seconds (clause V-18)."""
LEAST = 8
"""Positions of a piece, however slow the model is, and while nothing is known of it and others wait."""


@dataclass(slots=True)
class Pieces:
    """``observe`` each piece that was computed; ``most`` is the size of the next one, in positions."""

    size: int = PREFILL_CHUNK
    known: bool = False
    """a piece was measured"""
    alone: int = PREFILL_CHUNK
    """as ``size``, without others"""
    position_s: float | None = None
    """seconds for each position of the last piece that was not tiny"""

    def most(self, others: bool) -> int:
        """:param others: there are sessions besides the one whose prefix is read."""
        return self.alone if not others else self.size if self.known else LEAST

    def observe(self, positions: int, seconds: float) -> None:
        """A piece of so many positions took so long."""
        if positions < (1 if self.known else LEAST):
            return
        self.size = self._fitted(self.size, positions, seconds / MOST_SECONDS)
        self.alone = self._fitted(self.alone, positions, seconds / MOST_ALONE)
        self.known = True
        if positions >= LEAST:
            self.position_s = seconds / positions

    def _fitted(self, size: int, positions: int, share: float) -> int:
        """The size after a piece that took this share of the time that it may take."""
        # A small piece takes longer for each position than a larger one would, so this never promises too much.
        fitting = int(positions / share) if share > 0.0 else PREFILL_CHUNK
        if fitting < positions or not self.known:
            return max(min(fitting, PREFILL_CHUNK), LEAST)
        return max(size, min(fitting, PREFILL_CHUNK))
