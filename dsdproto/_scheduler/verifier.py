"""Timing estimates for one target model on one verifier, as input to scheduling. Times are in seconds."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import hypot, inf, prod, sqrt

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Duration, Ratio
from dsdproto._scheduler.forward_time import Contender, ForwardTime
from dsdproto.policy.batching import PREFILL_CHUNK
from dsdproto.policy.cost import CostModel


@dataclass(slots=True)
class VerifierEstimate:
    """A leader's estimates of a verifier's forward pass time, prefill speed, network latency and queueing."""

    forward: ForwardTime = field(default_factory=ForwardTime)
    prefill: Ratio = field(default_factory=Ratio)
    """prefill time per token, as a fraction of a single-token forward pass"""
    overhead: float = 0.0
    """time of a round besides the forward pass"""
    delay: Ratio = field(default_factory=Ratio)
    """mean time per round that is lost to the network and to stalls"""
    rtt: Duration = field(default_factory=Duration)
    lateness: float = 1.0
    """slowdown factor inferred from an overdue response; reset to 1 by the next measured round"""
    measured_at: float = -inf
    best_pass: float = inf
    busy: bool = False
    """whether other programs seem to take most of the machine"""
    slow_link: bool = False
    cost: CostModel = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        self.cost = _CostView(estimate=self)

    @property
    def knows_prefill(self) -> bool:
        return self.prefill.denominator > 0.0

    @property
    def position_s(self) -> float:
        """Time to prefill one position."""
        prior = self.forward.seconds(PREFILL_CHUNK) / self.forward.seconds(1) / PREFILL_CHUNK
        return self.forward.single_row * self.prefill.estimate(prior)

    def rounds(self, max_drafts: int = tuning.MAX_DEPTH, sessions: int = 1) -> list[float]:
        """Return the durations of rounds with 0 to ``max_drafts`` drafts for each of ``sessions``."""
        if sessions > 1:
            return self.batch_rounds(sessions, sessions * max_drafts)[::sessions]
        return [seconds + self.overhead for seconds in self.forward.curve(1 + max_drafts)]

    def batch_rounds(self, sessions: int, max_drafts: int) -> list[float]:
        """Return the durations of a round of ``sessions`` with 0 to ``max_drafts`` drafts in all.

        A steady batch sees few different sizes, so its curve is optimistic. What its own rows add to the time of
        streaming the weights is a lower bound for more rows.
        """
        curve = self.forward.curve(sessions + max_drafts)[sessions - 1 :]
        weights_s = min(self.forward.single_row, curve[0])
        row_s = sqrt(curve[0] ** 2 - weights_s**2) / sessions
        return [max(each, hypot(weights_s, rows * row_s)) + self.overhead for rows, each in enumerate(curve, sessions)]

    def observe_round(
        self, rows: int, compute_s: float, seconds: float, now: float, running: tuple[Contender, ...] = ()
    ) -> None:
        """Update the estimates with one measured round.

        :param rows: token positions in the forward pass.
        :param compute_s: duration of the forward pass.
        :param seconds: time until the verdict arrived, not counting queueing.
        :param running: the kinds of drafters that may have competed for cores or memory bandwidth.
        """
        forward = self.forward
        if rows >= tuning.PREFILL_ROWS and forward.passes:
            self.prefill.observe(min(compute_s / rows / forward.single_row, 1.0))
        forward.observe(rows, compute_s, running)
        self.delay.observe(seconds - forward.seconds(rows) * prod([forward.slowdown(each) for each in running]))
        self.rtt.observe(max(seconds - compute_s, 0.0))
        self.lateness = 1.0
        self.measured_at = now
        if self.rtt.samples >= tuning.CHANGE_SAMPLES:
            pass_s = forward.without_context
            self.best_pass = min(1.0002 * self.best_pass, pass_s)  # Drifts up, as a slowdown may be permanent.
            # Hysteresis: each threshold depends on the flag's current value.
            self.busy = pass_s > tuning.BUSY_FACTORS[self.busy] * max(self.best_pass, tuning.MIN_BUSY_PASS_S)
            slow_s = tuning.SLOW_LINK_FACTORS[self.slow_link] * max(pass_s, tuning.MIN_SLOW_RTT_S)
            self.slow_link = self.rtt.seconds > slow_s

    def begin_probe(self) -> None:
        """Discount stale measurements before the verifier's speed is measured again."""
        self.forward.set_context(0)
        self.forward.expect_new_level(1.0)
        self.delay = Ratio()
        self.rtt = Duration()


def probe_interval(pass_s: float) -> float:
    """Return the seconds between speed measurements of an idle verifier whose forward pass takes ``pass_s``."""
    return max(tuning.PROBE_INTERVAL_S, min(tuning.PROBE_INTERVAL_PASSES * pass_s, tuning.MAX_PROBE_INTERVAL_S))


@dataclass(slots=True, kw_only=True)
class _CostView(CostModel):
    """Adapts the estimates for window policies and routers. The base class supplies priors and the queueing cost."""

    estimate: VerifierEstimate

    def reading(self, positions: int) -> float:
        """Return the time to prefill ``positions`` positions."""
        return positions * self.estimate.position_s or CostModel.reading(self, positions)

    def curve(self, most: int) -> list[float]:
        """Return the forward pass times for 0 to ``most`` rows."""
        forward = self.estimate.forward
        return [0.0, *forward.curve(most)] if forward.passes else CostModel.curve(self, most)
