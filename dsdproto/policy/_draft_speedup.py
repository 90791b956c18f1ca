"""A verifier's speed with its drafters and without them (clause L-19), as leaders record it for status."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Mean:
    """The average duration and yield of some rounds."""

    seconds: float
    tokens: float
    rounds: int

    @property
    def value(self) -> float:
        """Seconds per token, or 0 if not measured yet."""
        return self.seconds / self.tokens if self.tokens else 0.0


@dataclass(slots=True)
class Pace:
    """The time per token with and without drafts."""

    resting: bool = False
    """whether all drafters are paused"""
    drafted: Mean | None = None
    alone: Mean | None = None

    @property
    def speedup(self) -> float | None:
        """Tokens per second with drafts over those of the target alone; None until both are known.

        It is at most the tokens per round: a pass that checks drafts takes no less time than one without.
        """
        if self.drafted is None or self.alone is None or not self.drafted.value:
            return None
        return min(self.alone.value / self.drafted.value, self.drafted.tokens)
