"""A verifier's speed with its drafters and without them (clause L-19).

Leaders record both speeds here for status, and decide with the scheduler's draft planner. :meth:`Pace.observe` gives
the same planner to programs that time whole rounds themselves.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field, replace

from dsdproto._scheduler.drafter import DrafterEstimate
from dsdproto._scheduler.forward_time import Contender
from dsdproto._scheduler.planner import BASELINE, DraftPlanner, Mode, Option
from dsdproto._scheduler.tuning import HORIZON_TOKENS, MAX_DEPTH, MIN_PASS_S, TRIAL_ROUNDS

SMOOTHING = 0.1
"""Weight of a new round in a moving average."""
PREFILL_ROUNDS = 16
"""Rounds that drafters may spend on prefill before rounds without drafts count against them."""
QUICK = MIN_PASS_S
"""Forward pass time, in seconds, below which speeds are not compared, because message latency is just as long."""
MAX_OTHER_LOAD = 0.2
"""Share of a verifier used by other sessions above which a session's speed says nothing about its drafters."""
TRIAL, APPEALS, PROBE, SETTLED, LEAST_REST, LONGEST_REST, MARGIN, CLEAR, STALE = 12, 2, 4, 2, 64, 1024, 1.03, 1.5, 384
"""Tuning constants of earlier releases. They have no effect, and remain so that imports keep working."""


@dataclass(slots=True)
class Mean:
    """Moving average of seconds per token."""

    seconds: float = 0.0
    tokens: float = 0.0
    rounds: int = 0

    def add(self, seconds: float, tokens: int) -> None:
        self.rounds += 1
        weight = max(SMOOTHING, 1 / self.rounds)  # The first few samples have equal weight.
        self.seconds += weight * (seconds - self.seconds)
        self.tokens += weight * (tokens - self.tokens)

    @property
    def value(self) -> float:
        """Seconds per token, or 0 if not measured yet."""
        return self.seconds / self.tokens if self.tokens else 0.0


@dataclass(slots=True)
class Pace:
    """Decide whether drafting speeds up a verifier.

    It compares the time per token with and without drafts. Call :meth:`observe` after each verification round.
    While ``resting`` is set, pause the drafters by setting their flow-control credit to zero.
    """

    resting: bool = False
    """whether the drafters should be paused"""
    judged: bool = False
    """whether drafters are paused because the target is faster alone, and not just to time it"""
    drafted: Mean | None = None
    """seconds per token with drafts"""
    alone: Mean | None = None
    """seconds per token of the target alone"""
    left: int = TRIAL_ROUNDS
    """rounds until the next decision"""
    rest: int = LEAST_REST
    """unused, like ``age`` and ``appeals``; kept for programs written against 0.4.0"""
    still: int = 0
    """rounds for which no drafter has run"""
    age: int = 0
    fresh: int = PREFILL_ROUNDS
    """remaining rounds in which drafters may still be prefilling; 0 once they have proposed"""
    met: frozenset[Hashable] = frozenset()
    """the drafters seen so far"""
    appeals: int = APPEALS
    _planner: DraftPlanner = field(default_factory=DraftPlanner, init=False, repr=False)
    _costs: DrafterEstimate = field(default_factory=DrafterEstimate, init=False, repr=False)

    def for_other_drafters(self) -> Pace:
        """Return a copy with only what is known about the target."""
        return Pace(alone=self.alone and replace(self.alone))

    @property
    def speedup(self) -> float | None:
        """Tokens per second with drafts over those of the target alone; None until both are known.

        It is at most the tokens per round: a pass that checks drafts takes no less time than one without.
        """
        if self.drafted is None or self.alone is None or not self.drafted.value:
            return None
        return min(self.alone.value / self.drafted.value, self.drafted.tokens)

    def begin(self) -> None:
        """Start another session, whose prompt the drafters have to prefill."""
        self.fresh = PREFILL_ROUNDS

    def observe(
        self,
        tokens: int,
        drafts: int,
        seconds: float | None,
        drafters: frozenset[Hashable],
        forward: float,
        crowd: float,
    ) -> None:
        """Record a round that yielded ``tokens`` tokens in ``seconds`` (None if not timed), and update ``resting``.

        :param drafts: draft tokens that were verified in it.
        :param drafters: names of the drafters that are attached to its session.
        :param forward: seconds of a forward pass of one row.
        :param crowd: share of the verifier that other sessions use, 0 to 1.
        """
        planner, drafting = self._planner, bool(drafters) and not self.resting
        self.still = 0 if drafting else self.still + 1
        self.fresh = 0 if drafts else max(self.fresh - drafting, 0)
        if not drafters <= self.met or crowd > MAX_OTHER_LOAD or forward < QUICK:
            # A new drafter, a busy verifier or a very short pass invalidates the comparison, so restart it.
            planner.forward.forget(Contender.REMOTE)
            self.met, self._costs, self.drafted = self.met | drafters, DrafterEstimate(), None
            self.resting, self.judged, self.left, self.fresh = False, False, TRIAL_ROUNDS, PREFILL_ROUNDS
            return
        # A paused drafter finishes its step first, and one that resumes has tokens to prefill.
        if not seconds or self.still == 1 or (drafting and self.fresh):
            return
        self._record(tokens, seconds, drafting)
        self.left -= 1
        if drafters and self.left <= 0:
            decision = planner.decide([Option(Mode.REMOTE, self._costs)], HORIZON_TOKENS)
            self.resting, self.judged = decision.mode is Mode.NONE, planner.mode is Mode.NONE
            self.left, self.fresh = 1 if decision is BASELINE else TRIAL_ROUNDS, 0 if drafting else PREFILL_ROUNDS

    def _record(self, tokens: int, seconds: float, drafting: bool) -> None:
        """Add a timed round to the planner's estimates, and to the average with or without drafts."""
        planner = self._planner
        # The caller picks the number of drafts, so their whole cost counts as a slowdown, and rows as free.
        for rows in (1, 1 + MAX_DEPTH) if drafting else (1,):
            planner.forward.observe(rows, seconds, (Contender.REMOTE,) if drafting else ())
        planner.budget.earn(seconds / planner.forward.single_row)
        if drafting:
            if planner.mode is Mode.NONE and self.alone is not None:
                # A trial can lose more than the planner expected.
                planner.budget.balance -= max(seconds / self.alone.value - tokens, 0.0)
            self.drafted = self.drafted or Mean()
            self.drafted.add(seconds, tokens)
            self._costs.step.observe(0.0)  # The time for drafting is part of the round.
            self._costs.second.observe(False)  # Its second choices are among the accepted tokens already.
            for depth in range(1, tokens + 1):
                self._costs.acceptance.observe(depth < tokens)
        else:
            self.alone = self.alone or Mean()
            self.alone.add(seconds, tokens)
            self._costs.acceptance.age(0.999)
