"""Running estimates that feed the cost model, and the budget that limits what measuring them may cost."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from math import inf, sqrt

from dsdproto._scheduler import tuning


@dataclass(slots=True)
class HitRate:
    """A probability, estimated from roughly the last 200 trials."""

    hits: float = 0.0
    trials: float = 0.0

    def observe(self, hit: float, decay: float = 0.995) -> None:
        self.hits, self.trials = self.hits * decay + hit, self.trials * decay + 1.0

    def __add__(self, other: HitRate) -> HitRate:
        return HitRate(self.hits + other.hits, self.trials + other.trials)

    def age(self, decay: float) -> None:
        """Give past trials less weight."""
        self.hits, self.trials = self.hits * decay, self.trials * decay

    def estimate(self, prior: float = tuning.PRIOR_ACCEPTANCE, sigmas: float = 0.0) -> float:
        """Return the posterior mean plus ``sigmas`` standard deviations, clamped to 0..0.99."""
        count = self.trials + tuning.PRIOR_TRIALS
        mean = min((self.hits + tuning.PRIOR_TRIALS * prior) / count, 1.0)
        return min(max(mean + sigmas * sqrt(mean * (1.0 - mean) / count), 0.0), 0.99)


@dataclass(slots=True)
class Duration:
    """A moving average of seconds that a single stall does not distort."""

    seconds: float = 0.0
    samples: int = 0
    best: float = inf
    """the lowest value that the average has settled at"""
    _deviating: int = 0
    """consecutive samples far above the average; negative if far below"""

    def observe(self, seconds: float) -> None:
        if seconds > tuning.CHANGE_FACTOR * self.seconds + 0.005:
            self._deviating = max(self._deviating, 0) + 1
        elif tuning.CHANGE_FACTOR * seconds + 0.005 < self.seconds:
            self._deviating = min(self._deviating, 0) - 1
        else:
            self._deviating = 0
        if abs(self._deviating) >= tuning.CHANGE_SAMPLES:
            self.samples = self._deviating = 0
        if self.samples:
            seconds = min(seconds, 3.0 * self.seconds + 0.005)
        self.samples += 1
        self.seconds += max(0.025, 1.0 / self.samples) * (seconds - self.seconds)
        if self.samples > tuning.CHANGE_SAMPLES:
            self.best = min(self.best, self.seconds)

    def age(self, prior: float) -> None:
        """Drift back toward the best value while no samples arrive, so that a machine that was busy is tried again.

        :param prior: seconds to drift toward if the average has never settled. One slow sample can pause a drafter.
        """
        floor = prior if self.best == inf else self.best
        if self.seconds > floor:
            self.seconds *= 0.995
            self.samples = min(self.samples, tuning.CHANGE_SAMPLES - 1)

    def estimate(self, prior: float) -> float:
        return self.seconds if self.samples else prior


@dataclass(slots=True)
class Ratio:
    """The quotient of two decaying sums. Unlike :class:`Duration` it includes stalls, and large samples weigh more."""

    numerator: float = 0.0
    denominator: float = 0.0

    def observe(self, numerator: float, denominator: float = 1.0, decay: float = 0.9) -> None:
        self.numerator = decay * self.numerator + numerator
        self.denominator = decay * self.denominator + denominator

    def estimate(self, prior: float) -> float:
        return self.numerator / self.denominator if self.denominator else prior


class Finding(Enum):
    """What the measurements say about a speedup."""

    UNKNOWN = "unknown"
    FASTER = "faster"
    NO_GAIN = "no_gain"

    def updated(self, speedup: float, error: float) -> Finding:
        """Return the finding after a new estimate. It changes only if two standard errors could not explain that."""
        if speedup - 2.0 * error > tuning.MIN_GAIN:
            return Finding.FASTER
        return Finding.NO_GAIN if speedup + 2.0 * error < tuning.MIN_GAIN else self


@dataclass(slots=True)
class MeasuredGain:
    """The speedup of roughly the last 300 rounds: the time that their tokens take without drafts, over their own."""

    tokens: float = 0.0
    alone_s: float = 0.0
    seconds: float = 0.0
    rounds: float = 0.0
    finding: Finding = Finding.UNKNOWN
    _squares: float = 0.0

    def observe(self, tokens: int, token_s: float, seconds: float) -> None:
        """Record a round. ``token_s`` is the target's current time per token without drafts."""
        decay = 0.997
        self.tokens = decay * self.tokens + tokens
        self.alone_s = decay * self.alone_s + tokens * token_s
        self.seconds = decay * self.seconds + max(seconds, 1e-9)
        self.rounds = decay * self.rounds + 1.0
        self._squares = decay**2 * self._squares + (tokens * token_s - self.speedup * seconds) ** 2
        self.finding = self.finding.updated(self.speedup, self.error)

    @property
    def speedup(self) -> float:
        return self.alone_s / self.seconds if self.seconds else 1.0

    @property
    def error(self) -> float:
        """The standard error of :attr:`speedup`; infinite until there are enough rounds."""
        return sqrt(self._squares) / self.seconds if self.rounds >= tuning.MIN_GAIN_ROUNDS else inf


@dataclass(slots=True)
class ExplorationBudget:
    """Time that may be lost on settings that are not expected to be the best, in forward passes of the target."""

    balance: float = tuning.INITIAL_BUDGET

    def earn(self, passes: float) -> None:
        """Credit a fraction of the time spent on generating responses."""
        self.balance = min(self.balance + tuning.EXPLORATION_SHARE * passes, tuning.MAX_BUDGET)

    def spend(self, passes: float) -> bool:
        """Debit the expected loss of an experiment. Return False, and debit nothing, if it is not affordable."""
        if passes > self.balance:
            return False
        self.balance -= passes
        return True
