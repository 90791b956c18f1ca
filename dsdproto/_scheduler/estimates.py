"""Running estimates that feed the cost model, and the budget that limits what measuring them may cost."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum
from math import hypot, inf, sqrt

from dsdproto._scheduler import tuning
from dsdproto.policy.lag import LagEstimator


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

    def age(self) -> None:
        """Drift back toward the best value while no samples arrive, so that a machine that was busy is tried again."""
        if self.seconds > self.best:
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
class RoundTimes:
    """What a verifier's rounds take besides its usual forward pass, as its leader sees them. Times are in seconds."""

    delay: Ratio = field(default_factory=Ratio)
    """mean time of the network and of stalls"""
    rtt: Duration = field(default_factory=Duration)
    lateness: float = 1.0
    """how many times slower than expected the verifier is, as far as a response that is still missing shows"""
    measured_at: float = -inf
    prefill: Ratio = field(default_factory=Ratio)
    """time of one position in a pass as large as a prefill chunk, as a fraction of a pass with one row"""
    best_pass: float = inf
    busy: bool = False
    """whether other programs seem to take most of the machine"""
    slow_link: bool = False

    @property
    def knows_prefill(self) -> bool:
        return self.prefill.denominator > 0.0

    def observe(self, delay: float, rtt: float, single_row: float, now: float) -> None:
        """Record a round. ``single_row`` is the current time of a pass with one row and no context."""
        self.delay.observe(delay)
        self.rtt.observe(rtt)
        self.lateness = 1.0
        self.measured_at = now
        if self.rtt.samples >= tuning.CHANGE_SAMPLES:
            # The best time fades, because a machine can also become slower for good.
            self.best_pass = min(1.0002 * self.best_pass, single_row)
            self.busy = single_row > tuning.BUSY_FACTORS[self.busy] * max(self.best_pass, tuning.MIN_BUSY_PASS_S)
            self.slow_link = self.rtt.seconds > tuning.SLOW_LINK_FACTORS[self.slow_link] * max(
                single_row, tuning.MIN_SLOW_RTT_S
            )


@dataclass(slots=True)
class UniqueTokens:
    """Accepted tokens per round that no other drafter proposed (clause L-21)."""

    rate: HitRate = field(default_factory=HitRate)

    def observe(self, tokens: int) -> bool:
        """Record a round shared with other drafters. Return whether this drafter adds too little to keep running."""
        self.rate.observe(tokens, decay=0.97)
        return self.rate.estimate(tuning.PRIOR_UNIQUE) < tuning.MIN_UNIQUE

    def skip_round(self) -> bool:
        """Record a round for which the drafter was paused. Return whether it is due for another trial."""
        self.rate.age(0.985)
        return self.rate.estimate(tuning.PRIOR_UNIQUE) >= tuning.RETRY_UNIQUE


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
    behind: bool = False
    """it has missed several rounds, and has not proposed in time since. That leaves no step to time"""
    gain: MeasuredGain = field(default_factory=MeasuredGain)
    """of the rounds in which it drafted"""
    added: Finding = Finding.UNKNOWN
    """whether these were faster than the rounds of the verifier's own drafter"""
    prepared: HitRate = field(default_factory=HitRate)
    """how often it already had drafts for the next round when its first choice was wrong"""

    def observe_rtt(self, seconds: float) -> None:
        """Record a round-trip time. Low samples dominate, because the others include time spent on prefill."""
        self.rtt = min(seconds, 1.2 * self.rtt + 0.0005) if self.rtt else seconds

    def pooled_with(self, other: DrafterCosts) -> DrafterCosts:
        """Return these costs with the acceptance of both nodes, if ``other`` runs the same draft model.

        Measured on different text, one model would seem better on one node than on another. A node that is worse than
        chance and text can explain keeps its own rate, and does not lower that of a barely measured node.
        """
        rates = self.acceptance, other.acceptance
        low, high = sorted(rates, key=HitRate.estimate)
        error = hypot(*[rate.estimate(sigmas=1.0) - rate.estimate() for rate in rates])
        if high.estimate() - low.estimate() > tuning.TEXT_SPREAD + error:
            return self
        if high is self.acceptance and high.trials < tuning.MIN_POOLED_TRIALS:
            return self
        return replace(self, acceptance=self.acceptance + other.acceptance, second=self.second + other.second)

    def step_seconds(self, forward: float) -> float:
        """Return the time of a draft step. ``forward`` is the target's, and scales the prior."""
        return self.step.estimate(tuning.PRIOR_STEP * forward)

    def prefill_seconds(self, forward: float, tokens: int) -> float:
        """Return the time to prefill. A token costs at most a step, so one stall cannot pause a drafter for good."""
        step = self.step_seconds(forward)
        return tokens * min(self.prefill.estimate(tuning.PRIOR_PREFILL * step), step)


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
