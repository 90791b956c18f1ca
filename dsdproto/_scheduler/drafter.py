"""Running estimates of a drafter's speed and acceptance rate, and of whether other drafters make it redundant."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import hypot

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Duration, Finding, HitRate, MeasuredGain
from dsdproto.policy.lag import LagEstimator

DrafterId = tuple[bytes, str]
"""Node id and draft model."""


@dataclass(slots=True)
class DraftOutcomes:
    """What became of one process's drafts. Only drafts that continue the final text count, so a miss counts once."""

    num_proposals: int = 0
    num_accepted: int = 0
    num_late: int = 0
    """correct, but not there in time to be verified"""
    num_wrong: int = 0


def are_wrong(hits: float, misses: float) -> bool:
    """Return whether independent trials show that a drafter does not predict its target."""
    return misses >= tuning.MIN_MISSES and hits <= tuning.MAX_WRONG_ACCEPTANCE * (hits + misses)


@dataclass(slots=True)
class DrafterEstimate:
    """Measurements of one draft model on one node, for one target on any verifier."""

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
    behind: bool = False
    """whether its proposals have been late for several rounds, so that its draft steps cannot be timed"""
    prepared: HitRate = field(default_factory=HitRate)
    """how often it already had drafts for the next round when its first choice was wrong"""
    instance: bytes = b""
    """from the HELLO of the process that was measured last"""
    outcomes: DraftOutcomes = field(default_factory=DraftOutcomes)
    """of that process"""
    row: Duration = field(default_factory=Duration)
    """time that each further session adds to a step, with its messages"""

    def row_seconds(self, forward: float) -> float:
        """Return :attr:`row`, or else a guess from the prefill. ``forward``: the target's single-row pass."""
        return self.row.estimate(self.prefill_seconds(forward, 1))

    def restart(self, instance: bytes, is_local: bool) -> None:
        """Prepare for a new process of the drafter, which may have been repaired: forget what counts against it.

        :param is_local: it restarted with the leader. Trying it takes the target's cores, so that is worth it only if
            its drafts were wrong.
        """
        rate = self.acceptance
        if are_wrong(rate.hits, rate.trials - rate.hits) if is_local else rate.estimate() < tuning.PRIOR_ACCEPTANCE:
            self.acceptance = HitRate()
            self.second = HitRate()
        if not is_local:
            self.step = Duration()
            self.prefill = Duration()
            self.rtt = 0.0
            self.behind = False
        self.instance = instance
        self.outcomes = DraftOutcomes()

    def observe_rtt(self, seconds: float) -> None:
        """Record a round-trip time. Low samples dominate, because the others include time spent on prefill."""
        self.rtt = min(seconds, 1.2 * self.rtt + 0.0005) if self.rtt else seconds

    def pooled_with(self, other: DrafterEstimate) -> DrafterEstimate:
        """Return this estimate with its acceptance rates pooled with those of another node with the same draft model.

        Nodes see different text, so without pooling the model would seem better on one of them. Rates are not pooled
        if they differ by more than sampling error and text explain, or if this one is higher and has few samples.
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
        """Return the seconds to draft one token. The prior scales with ``forward``, the target's forward pass time."""
        return self.step.estimate(tuning.PRIOR_STEP * forward)

    def prefill_seconds(self, forward: float, tokens: int) -> float:
        """Return the seconds to prefill ``tokens`` tokens.

        The time per token is capped at one draft step, so that a single stall cannot pause a drafter permanently.
        """
        step = self.step_seconds(forward)
        return tokens * min(self.prefill.estimate(tuning.PRIOR_PREFILL * step), step)


def by_model(drafters: Mapping[DrafterId, DrafterEstimate], model: str, own: DrafterEstimate) -> DrafterEstimate:
    """Return ``own`` with its acceptance rates pooled with those of the most sampled other drafter of ``model``."""
    others = [each for (_, name), each in drafters.items() if name == model and each is not own]
    return own.pooled_with(max(others, key=lambda each: each.acceptance.trials)) if others else own


@dataclass(slots=True)
class Pairing:
    """The results of one drafter with one verifier."""

    drafter: DrafterEstimate = field(default_factory=DrafterEstimate)
    lag: LagEstimator = field(default_factory=LagEstimator)
    unique: HitRate = field(default_factory=HitRate)
    """accepted tokens per round that no other drafter proposed"""
    redundant: bool = False
    """paused, because other drafters propose the same tokens (clause L-21)"""
    gain: MeasuredGain = field(default_factory=MeasuredGain)
    """measured speedup of the rounds in which it drafted"""
    added: Finding = Finding.UNKNOWN
    """whether those rounds were faster than the rounds with the verifier's colocated drafter"""
    instance: bytes = b""
    """from the HELLO of the drafter's process"""

    def observe(self, tokens: int) -> bool:
        """Record a round shared with other drafters. Return whether this drafter adds too little to keep running."""
        self.unique.observe(tokens, decay=0.97)
        return self.unique.estimate(tuning.PRIOR_UNIQUE) < tuning.MIN_UNIQUE

    def skip_round(self) -> bool:
        """Record a round for which the drafter was paused. Return whether it is due for another trial."""
        self.unique.age(0.985)
        return self.unique.estimate(tuning.PRIOR_UNIQUE) >= tuning.RETRY_UNIQUE


def update_redundancy(active: Sequence[tuple[Pairing, int]], paused: Sequence[Pairing]) -> None:
    """Pause a remote drafter whose tokens others propose too, and resume one whose estimate is out of date.

    :param active: each drafter of a round, with the accepted tokens that only it proposed.
    """
    for each in paused:
        each.redundant = not each.skip_round()
    if len(active) < 2:
        return
    if redundant_drafters := [each for each, tokens in active if each.observe(tokens)]:
        # One at a time, the slowest first: a token that two drafters proposed was unique to neither.
        max(redundant_drafters, key=lambda each: each.drafter.rtt + each.drafter.step.seconds).redundant = True
        for each, _ in active:
            if not each.redundant:
                each.unique = HitRate()
