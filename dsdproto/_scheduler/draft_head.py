"""Decide how many draft tokens to request from a verifier's own draft head (spec/guesses.md).

The cost model treats the draft head as a drafter that alternates with the target model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Duration, ExplorationBudget, HitRate
from dsdproto._scheduler.speedup import Plan, plan_sequential
from dsdproto.policy.acceptance import AcceptanceEstimator
from dsdproto.registry import MAX_GUESSES


def optimism(acceptance: HitRate) -> float:
    """Return the standard deviations in favor of a head, or of a local drafter, when the two are compared.

    The loser is paused and gets few trials, so an unlucky start must not decide.
    """
    return tuning.BESIDE_HEAD_SIGMAS * max(1.0 - acceptance.trials / tuning.HEAD_TRIALS, 0.0)


@dataclass(slots=True)
class DraftHeadStats:
    """Statistics of one target's draft head on one verifier, across all sessions."""

    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    """acceptance rate by confidence score, used to choose which drafts are verified"""
    step: Duration = field(default_factory=Duration)
    """time to draft one token"""
    _by_depth: list[HitRate] = field(default_factory=lambda: [HitRate() for _ in range(MAX_GUESSES)])
    paused: bool = False
    """whether the last plan was to request no drafts, apart from probes"""

    def observe(self, depth: int, score: int, accepted: bool) -> None:
        """Record the outcome of the draft token at ``depth``, from 0, whose predecessors were accepted.

        ``score`` is the head's confidence in it.
        """
        self.acceptance.observe(score, accepted, first=True)
        self._by_depth[depth].observe(accepted, tuning.HEAD_DECAY)

    def record_empty(self) -> None:
        """Record a request that yielded no draft, which is worth as little as a wrong one."""
        self._by_depth[0].observe(False, tuning.HEAD_DECAY)

    def speedup(self, rounds: Sequence[float]) -> float:
        """Return the expected speedup from the head alone, at least 1. ``rounds``: as for :meth:`count`."""
        if not self._plan(rounds, sigmas=-tuning.HEAD_SIGMAS).depth:
            return 1.0  # It would not run.
        return self._plan(rounds, sigmas=optimism(self._by_depth[0])).speedup

    def _plan(self, rounds: Sequence[float], price: float = 0.0, sigmas: float = 0.0) -> Plan:
        acceptance = [self._by_depth[0].estimate(sigmas=sigmas)]
        for rate in self._by_depth[1:]:
            acceptance.append(rate.estimate(acceptance[-1]))
        return plan_sequential(rounds, acceptance, self.step.estimate(tuning.PRIOR_STEP * rounds[0]) + price)

    def count(self, rounds: Sequence[float], price: float, budget: ExplorationBudget, rival: float = 1.0) -> int:
        """Return the number of draft tokens to request in this round.

        :param rounds: seconds of a round with 0, 1, 2, ... drafts; its length bounds the count.
        :param price: seconds that one row costs the verifier's other sessions.
        :param rival: the speedup below which the head gives way to a drafter.
        """
        outdone = rival > 1.0 and self.speedup(rounds) < rival
        depth = 0 if outdone else self._plan(rounds, price, -tuning.HEAD_SIGMAS).depth
        step = self.step.estimate(tuning.PRIOR_STEP * rounds[0])
        self.paused = not depth
        if self.paused and step > rounds[0]:  # Probably a stall, which could make every probe unaffordable.
            self.step.age(tuning.PRIOR_STEP * rounds[0])
        if 0 < depth < MAX_GUESSES:  # The next depth gets no trials, so bad luck would otherwise exclude it forever.
            self._by_depth[depth].age(tuning.HEAD_DECAY)
        # A probe costs one step, and one row if its draft looks good enough to be verified.
        cost = max((step + rounds[1]) / rounds[0] - 1.0, tuning.MIN_TRIAL_COST if outdone else tuning.PRIOR_STEP)
        return depth or int(budget.spend(cost))
