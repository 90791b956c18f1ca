"""Pause a drafter that contributes few accepted tokens beyond those of the other drafters (clause L-21).

This is a backward-compatible interface to the rule that leaders apply through :mod:`dsdproto._scheduler.planner`.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from dsdproto._scheduler.drafter import Pairing

TRIAL, LITTLE, LEAST_REST, LONGEST_REST = 12, 0.1, 48, 768
"""Former tuning constants. They have no effect, and are kept for programs that import them."""


@dataclass(slots=True)
class MarginalGain:
    """Tracks the accepted tokens that only this drafter proposed, and whether the drafter is paused.

    Call :meth:`observe` for each round in which it runs beside others, and :meth:`rested` for each while it is paused.
    """

    resting: bool = False
    rounds: int = 0
    added: int = 0
    """rounds and unique tokens since the drafter last resumed"""
    left: int = 0
    rest: int = LEAST_REST
    surplus: float = 0.0
    """these three are unused, and kept for programs written against 0.4.0"""
    _pairing: Pairing = field(default_factory=Pairing, init=False, repr=False)

    def observe(self, added: int) -> bool:
        """Record a round with ``added`` accepted tokens that only this drafter proposed.

        Return True if it contributes too little. The caller should then pause it with :meth:`sleep`.
        """
        self.rounds, self.added = self.rounds + 1, self.added + added
        return self._pairing.observe(added)

    def begin(self) -> None:
        """Resume the drafter and reset its statistics, as when other drafters join or leave."""
        self.resting, self.rounds, self.added, self._pairing = False, 0, 0, Pairing()

    def sleep(self) -> None:
        """Pause the drafter."""
        self.resting = True

    def rested(self) -> None:
        """Record a round without the drafter, and resume it once its estimate is out of date."""
        if self._pairing.skip_round():
            self.resting, self.rounds, self.added = False, 0, 0
