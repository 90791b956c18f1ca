"""Decide how many draft tokens to request from a verifier's own draft head (spec/guesses.md).

The cost model treats the draft head as a drafter that alternates with the target model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Duration, ExplorationBudget, HitRate
from dsdproto._scheduler.speedup import plan_sequential
from dsdproto.policy.acceptance import AcceptanceEstimator
from dsdproto.registry import MAX_GUESSES


@dataclass(slots=True)
class DraftHeadStats:
    """Statistics of one target's draft head on one verifier, across all sessions."""

    acceptance: AcceptanceEstimator = field(default_factory=AcceptanceEstimator)
    """acceptance rate by confidence score, used to choose which drafts are verified"""
    step: Duration = field(default_factory=Duration)
    """time to draft one token"""
    _by_depth: list[HitRate] = field(default_factory=lambda: [HitRate() for _ in range(MAX_GUESSES)])
    _unique: HitRate = field(default_factory=HitRate)
    """fraction of the correct drafts that no drafter also proposed"""

    def observe(self, depth: int, score: int, accepted: bool, alone: bool) -> None:
        """Record the outcome of the draft token at ``depth``, from 0, whose predecessors were accepted.

        ``score`` is the head's confidence in it, and ``alone`` is whether no drafter proposed the same token.
        """
        self.acceptance.observe(score, accepted, first=True)
        self._by_depth[depth].observe(accepted, tuning.HEAD_DECAY)
        if accepted:
            self._unique.observe(alone, tuning.HEAD_DECAY)

    def record_empty(self) -> None:
        """Record a request that yielded no draft, which is worth as little as a wrong one."""
        self._by_depth[0].observe(False, tuning.HEAD_DECAY)

    def count(self, rounds: Sequence[float], price: float, budget: ExplorationBudget) -> int:
        """Return the number of draft tokens to request in this round.

        :param rounds: seconds of a round with 0, 1, 2, ... drafts; its length bounds the count.
        :param price: seconds that one row costs the verifier's other sessions.
        """
        acceptance = [tuning.PRIOR_ACCEPTANCE]
        for rate in self._by_depth:
            acceptance.append(rate.estimate(acceptance[-1], -tuning.HEAD_SIGMAS))
        step = self.step.estimate(tuning.PRIOR_STEP * rounds[0])
        # Only the tokens that no drafter proposes can pay for the head's time.
        depth = plan_sequential(rounds, acceptance[1:], step / self._unique.estimate(1.0) + price).depth
        # A probe costs one step, and one row if its draft looks good enough to be verified.
        return depth or int(budget.spend(max((step + rounds[1]) / rounds[0] - 1.0, tuning.PRIOR_STEP)))
