"""How long a drafter takes from ADVANCE to a proposal that is of use, and what such a proposal brings."""

from __future__ import annotations

from dataclasses import dataclass, field

GAIN = 0.2
SLOW_GAIN = 0.1
PATIENCE = 2.0
"""A drafter that takes longer than this many times its usual lag is not waited for any more in this round."""
GIVE_UP = 3
"""Rounds in vain in a row after which a drafter is not waited for, until it answers again."""
STARTING_LAG = 0.02
STARTING_YIELD = 1.5
OUTLIER = 3.0
"""An answer counts as at most so many times the usual lag: one stall must not end the waiting for many rounds."""
REMEMBERED = 32
"""ADVANCE messages whose answers are looked out for."""


@dataclass(slots=True)
class LagEstimator:
    """One drafter of one session; seconds and tokens."""

    lag: float = STARTING_LAG
    tokens: float = STARTING_YIELD
    since: float | None = None
    """when the last ADVANCE was sent, until a useful proposal answers it"""
    last: float | None = None
    """of this round, once there is an answer"""
    missed: int = 0
    """rounds in a row in which waiting was in vain"""
    answers: int = 0
    """that were timed"""
    reading: bool = False
    """it has a prompt to read, or what came while it rested, and nobody knows how long that takes"""
    unanswered: dict[int, float] = field(default_factory=dict)
    """when an ADVANCE left it without drafts, by the position that it announced"""

    def for_next_session(self) -> LagEstimator:
        """What is known of the drafter when it begins to read another prompt."""
        return LagEstimator(self.lag, self.tokens, answers=self.answers, reading=True)

    @property
    def keeps_up(self) -> bool:
        """It answers, and is less than two rounds behind."""
        return self.missed < GIVE_UP and len(self.unanswered) < 2

    def asked(self, now: float | None, position: int = 0) -> None:
        """An ADVANCE to ``position`` was sent at ``now``; None: drafts were at hand, so nothing is waited for."""
        self.since, self.last = now, None
        if now is not None:
            self.unanswered[position] = now
            if len(self.unanswered) > REMEMBERED:
                del self.unanswered[next(iter(self.unanswered))]

    def rests(self) -> None:
        """It has no credit: it owes no answer, and will have to read what it misses."""
        self.reading = True
        self.unanswered.clear()

    def proposed(self, now: float, position: int | None) -> None:
        """A proposal arrived, of use or too late.

        A far drafter's answer comes rounds later, and taken for the answer to the last ADVANCE it would seem quick.

        :param position: of its base; None: that is not on the verified prefix.
        """
        asked = None if position is None else self.unanswered.get(position)
        if position is not None:
            self.unanswered = {later: at for later, at in self.unanswered.items() if later > position}
        if self.reading:
            # What was asked meanwhile has waited for the reading too.
            self.reading = False
            self.unanswered.clear()
        elif asked is not None:
            took = min(now - asked, OUTLIER * self.lag + STARTING_LAG) if self.answers else now - asked
            self.answers += 1
            self.lag += max(GAIN, 1 / self.answers) * (took - self.lag)
            self.missed = 0

    def answered(self, now: float) -> None:
        """The first useful nodes since the last ADVANCE arrived."""
        self.unanswered.clear()
        if self.since is None:
            return
        self.last = now - self.since
        self.since = None
        self.missed = 0

    def brought(self, tokens: float) -> None:
        """Accepted nodes of a round in which this drafter's nodes were verified."""
        self.tokens += SLOW_GAIN * (tokens - self.tokens)

    def gave_up(self) -> None:
        """Waiting for this drafter was in vain; its lag counts double until it answers."""
        self.missed = min(self.missed + 1, GIVE_UP)

    def remaining(self, now: float) -> float | None:
        """Seconds until a proposal may be expected; None if it is not worth expecting."""
        if self.since is None or self.reading or self.missed >= GIVE_UP:
            return None
        elapsed, lag = now - self.since, self.lag * 2**self.missed
        if elapsed >= PATIENCE * lag:
            return None
        return max(lag - elapsed, lag * 0.1)

    def patience(self, now: float) -> float:
        """Seconds after which waiting is in vain."""
        assert self.since is not None
        return max(PATIENCE * self.lag * 2**self.missed - (now - self.since), 0.0)
