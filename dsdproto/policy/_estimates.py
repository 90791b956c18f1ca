"""Running estimates that feed the cost model, and the budget that limits what measuring them may cost."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import sqrt

from dsdproto.policy.lag import LagEstimator

PRIOR_ACCEPTANCE = 0.7
"""Assumed probability that a drafter's first choice is the target's token, until it is measured."""
PRIOR_SECOND = 0.3
"""Assumed probability that its second choice is right when the first is wrong."""
PRIOR_TRIALS = 3.0
"""Weight of a prior, as a number of trials."""
PRIOR_STEP = 0.1
"""Assumed time of a draft step until one is measured, as a fraction of the target's forward pass."""
PRIOR_PREFILL = 0.25
"""Assumed time for a drafter to prefill one token until it is measured, as a fraction of its draft step."""
PRIOR_UNIQUE = 0.5
"""Assumed accepted tokens per round that only this drafter proposed (*unique* tokens)."""
MIN_UNIQUE, RETRY_UNIQUE = 0.12, 0.3
"""Unique tokens per round below which a drafter pauses, and the value at which its aging estimate resumes it."""
EXPLORATION_SHARE = 0.01
"""Fraction of the generation time that is credited to the exploration budget."""
INITIAL_BUDGET, MAX_BUDGET = 2.0, 8.0
"""Initial and maximum exploration budget, in forward passes of the target."""


@dataclass(slots=True)
class HitRate:
    """A probability, estimated from roughly the last 200 trials."""

    hits: float = 0.0
    trials: float = 0.0

    def observe(self, hit: float, decay: float = 0.995) -> None:
        self.hits, self.trials = self.hits * decay + hit, self.trials * decay + 1.0

    def age(self, decay: float) -> None:
        """Give past trials less weight."""
        self.hits, self.trials = self.hits * decay, self.trials * decay

    def estimate(self, prior: float = PRIOR_ACCEPTANCE, sigmas: float = 0.0) -> float:
        """Return the posterior mean plus ``sigmas`` standard deviations, clamped to 0..0.99."""
        count = self.trials + PRIOR_TRIALS
        mean = min((self.hits + PRIOR_TRIALS * prior) / count, 1.0)
        return min(max(mean + sigmas * sqrt(mean * (1.0 - mean) / count), 0.0), 0.99)


@dataclass(slots=True)
class Duration:
    """A moving average of seconds that a single stall does not distort."""

    seconds: float = 0.0
    samples: int = 0

    def observe(self, seconds: float) -> None:
        if self.samples:
            seconds = min(seconds, 3.0 * self.seconds + 0.005)
        self.samples += 1
        self.seconds += max(0.025, 1.0 / self.samples) * (seconds - self.seconds)

    def estimate(self, prior: float) -> float:
        return self.seconds if self.samples else prior


@dataclass(slots=True)
class UniqueTokens:
    """Accepted tokens per round that no other drafter proposed (clause L-21)."""

    rate: HitRate = field(default_factory=HitRate)

    def observe(self, tokens: int) -> bool:
        """Record a round shared with other drafters. Return whether this drafter adds too little to keep running."""
        self.rate.observe(tokens, decay=0.97)
        return self.rate.estimate(PRIOR_UNIQUE) < MIN_UNIQUE

    def skip_round(self) -> bool:
        """Record a round for which the drafter was paused. Return whether it is due for another trial."""
        self.rate.age(0.985)
        return self.rate.estimate(PRIOR_UNIQUE) >= RETRY_UNIQUE


@dataclass(slots=True)
class DrafterCosts:
    """Measurements of one draft model on one node, for one target."""

    acceptance: HitRate = field(default_factory=HitRate)
    second: HitRate = field(default_factory=HitRate)
    """how often the drafter's second choice was right when its first was wrong"""
    step: Duration = field(default_factory=Duration)
    """time to draft one token"""
    prefill: Duration = field(default_factory=Duration)
    """time to prefill one token that it did not draft"""
    rtt: float = 0.0
    replayed: bool = False
    """whether the latest steps were timed by replaying a response on an idle machine"""
    lag: LagEstimator = field(default_factory=LagEstimator)
    unique: UniqueTokens = field(default_factory=UniqueTokens)
    redundant: bool = False
    """paused, because other drafters propose the same tokens (clause L-21)"""

    def observe_rtt(self, seconds: float) -> None:
        """Record a round-trip time. Low samples dominate, because the others include time spent on prefill."""
        self.rtt = min(seconds, 1.2 * self.rtt + 0.0005) if self.rtt else seconds

    def step_seconds(self, forward: float) -> float:
        """Return the time of a draft step. ``forward`` is the target's, and scales the prior."""
        return self.step.estimate(PRIOR_STEP * forward)

    def prefill_seconds(self, forward: float, tokens: int) -> float:
        return tokens * self.prefill.estimate(PRIOR_PREFILL * self.step_seconds(forward))


@dataclass(slots=True)
class ExplorationBudget:
    """Time that may be lost on settings that are not expected to be the best, in forward passes of the target."""

    balance: float = INITIAL_BUDGET

    def earn(self, passes: float) -> None:
        """Credit a fraction of the time spent on generating responses."""
        self.balance = min(self.balance + EXPLORATION_SHARE * passes, MAX_BUDGET)

    def spend(self, passes: float) -> bool:
        """Debit the expected loss of an experiment. Return False, and debit nothing, if it is not affordable."""
        if passes > self.balance:
            return False
        self.balance -= passes
        return True
