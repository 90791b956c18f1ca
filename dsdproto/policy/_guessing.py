"""Measurements of a verifier's draft head (spec/guesses.md), which the cost model treats as a drafter taking turns."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from dsdproto.policy._estimates import PRIOR_ACCEPTANCE, PRIOR_STEP, Duration, ExplorationBudget, HitRate
from dsdproto.policy._speedup import plan_sequential
from dsdproto.policy.acceptance import AcceptanceEstimator
from dsdproto.registry import MAX_GUESSES

DECAY = 0.99
CAUTION_SIGMAS = 1.0
"""Acceptance counts for this much less, or a lucky run would keep a head at work that does not pay."""


@dataclass(slots=True)
class Guessing:
    """The draft head of one target on one verifier, over all sessions."""

    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    """by score, for the choice of what is verified"""
    step: Duration = field(default_factory=Duration)
    """time of one guess"""
    _by_depth: list[HitRate] = field(default_factory=lambda: [HitRate() for _ in range(MAX_GUESSES)])
    _unique: HitRate = field(default_factory=HitRate)
    """share of the correct guesses that no drafter proposed too"""

    def observe(self, depth: int, score: int, right: bool, alone: bool) -> None:
        """Record the outcome of the guess at ``depth``, from 0, whose predecessors were accepted."""
        self.acceptance.observe(score, right, first=True)
        self._by_depth[depth].observe(right, DECAY)
        if right:
            self._unique.observe(alone, DECAY)

    def declined(self) -> None:
        """Record a request that yielded no guess, which is worth as little as a wrong one."""
        self._by_depth[0].observe(False, DECAY)

    def count(self, rounds: Sequence[float], price: float, budget: ExplorationBudget) -> int:
        """Return the number of guesses to request in this round.

        :param rounds: seconds of a round with 0, 1, 2, ... drafts; its length bounds the count.
        :param price: seconds that a row takes from the verifier's other sessions.
        """
        acceptance = [PRIOR_ACCEPTANCE]
        for rate in self._by_depth:
            acceptance.append(rate.estimate(acceptance[-1], -CAUTION_SIGMAS))
        step = self.step.estimate(PRIOR_STEP * rounds[0])
        # Only the guesses that no drafter proposes can pay for the head's time.
        depth = plan_sequential(rounds, acceptance[1:], step / self._unique.estimate(1.0) + price).depth
        # A probe costs one step, and one row if its guess looks good enough to be verified.
        return depth or int(budget.spend(max((step + rounds[1]) / rounds[0] - 1.0, PRIOR_STEP)))
