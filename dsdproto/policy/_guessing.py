"""How many guesses to ask of a verifier's own draft head (spec/guesses.md).

A drafter's tokens come for free, but a guess takes the verifier's time twice: when it is made, and as a row of the next
forward. So the count is the one that gives the most tokens a second, and may be none. A head that rests is tried again
after a while, for the text may have changed.

One object serves one target of one verifier, over all sessions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from dsdproto.policy.acceptance import AcceptanceEstimator
from dsdproto.registry import MAX_GUESSES

HOPE, HOPE_WEIGHT = 0.7, 4.0
"""The share of first guesses that is expected to be right, and the trials that this is worth. Of each later guess as
much is expected as the one before it has shown."""
FORGET = 0.97
"""Weight that the past of a share keeps at each new trial."""
GAIN = 0.2
"""Weight of a new measurement in the time of a guess."""
FIRST = 2
"""Guesses that are asked for before anything is measured."""
TRIAL = 8
"""Rounds with at least one guess, at first and after each rest."""
LEAST_REST, LONGEST_REST = 32, 512
"""Rounds of a rest; twice as many after each trial in vain."""


@dataclass(slots=True)
class _Share:
    hits: float = 0.0
    trials: float = 0.0

    def observe(self, hit: bool) -> None:
        self.hits, self.trials = self.hits * FORGET + hit, self.trials * FORGET + 1.0

    def estimate(self, expected: float) -> float:
        return (self.hits + HOPE_WEIGHT * expected) / (self.trials + HOPE_WEIGHT)


@dataclass(slots=True)
class Guessing:
    """Ask :meth:`count` before each round, and tell it what came of the guesses."""

    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    """by score, for the choice of what is verified"""
    seconds: float | None = None
    """that a guess takes the verifier; None: not measured"""
    trial: int = TRIAL
    """rounds that are left of the trial"""
    resting: int = 0
    """rounds that are left of the rest"""
    rest: int = LEAST_REST
    """length of the next one"""
    _right: list[_Share] = field(default_factory=lambda: [_Share() for _ in range(MAX_GUESSES)])
    """by depth, given that the guesses before were right"""
    _alone: _Share = field(default_factory=_Share)
    """of the right guesses, those that no drafter had proposed as well"""

    def timed(self, seconds: float, guesses: int) -> None:
        """So many guesses took the verifier so long."""
        each = seconds / guesses
        self.seconds = each if self.seconds is None else self.seconds + GAIN * (each - self.seconds)

    def observe(self, depth: int, score: int, right: bool, alone: bool) -> None:
        """The stream went through the guesses before this one, which is number ``depth`` from 0."""
        self.acceptance.observe(score, right, first=True)
        self._right[depth].observe(right)
        if right:
            self._alone.observe(alone)

    def count(self, forward: Sequence[float], overhead: float, price: float) -> int:
        """Guesses to ask for in this round.

        :param forward: predicted seconds of forwards with 0, 1, 2, ... rows; its length bounds the count.
        :param overhead: seconds of a round besides forward and guesses.
        :param price: seconds that a row takes from the verifier's other sessions.
        """
        most = min(len(forward) - 2, MAX_GUESSES)
        if self.resting:
            self.resting -= 1
            return 0
        best = FIRST if self.seconds is None else self._best(forward[: most + 2], overhead, price)
        if self.trial:
            self.trial -= 1
            return min(max(best, 1), most)
        if best and self.seconds is not None:
            self.rest = LEAST_REST
        else:  # So does a verifier that has never answered with a guess.
            best, self.trial, self.resting, self.rest = 0, TRIAL, self.rest, min(2 * self.rest, LONGEST_REST)
        return best

    def _best(self, forward: Sequence[float], overhead: float, price: float) -> int:
        # What drafters propose as well comes without the head, so its time has to be paid for by the rest.
        each = (self.seconds or 0.0) / self._alone.estimate(1.0) + price
        rates, tokens, reach, right = [], 0.0, 1.0, HOPE
        for count, seconds in enumerate(forward[1:]):
            tokens += reach
            rates.append(tokens / max(seconds + overhead + count * each, 1e-9))
            if count < MAX_GUESSES:
                right = self._right[count].estimate(right)
                reach *= right
        return rates.index(max(rates))
