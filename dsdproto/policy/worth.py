"""Whether a drafter is paused, as status reports it.

Leaders decide with the cost model (:mod:`dsdproto.policy._planner`), and set only ``resting``. The counters remain for
programs that use them to back off from a drafter which adds little to the others.
"""

from __future__ import annotations

from dataclasses import dataclass

TRIAL = 12
"""Rounds beside others before a drafter is judged."""
LITTLE = 0.1
"""Tokens a round; a drafter that adds fewer rests."""
LEAST_REST, LONGEST_REST = 48, 768
"""Rounds of a rest."""


@dataclass(slots=True)
class Worth:
    """``observe`` each round that the drafter works beside others, ``rested`` each that it does not."""

    resting: bool = False
    rounds: int = 0
    """of the trial under way"""
    added: int = 0
    """tokens of these rounds that no other drafter had proposed in time"""
    left: int = 0
    """rounds of the rest under way"""
    rest: int = LEAST_REST
    """length of the next one"""
    surplus: float = 0.0
    """tokens beyond the few that its last trial needed. A dozen rounds are few: one trial in seven of a drafter that
    adds a quarter of a token a round goes wrong by chance"""

    def observe(self, added: int) -> bool:
        """A round in which it worked brought ``added`` tokens that only it had proposed; returns whether it is to rest
        now. Then call :meth:`sleep`, or it goes on.
        """
        self.rounds += 1
        self.added += added
        if self.rounds < TRIAL:
            return False
        surplus = self.added - LITTLE * self.rounds
        if surplus + self.surplus < 0.0:
            return True
        self.begin()
        self.rest, self.surplus = LEAST_REST, max(surplus, 0.0)
        return False

    def begin(self) -> None:
        """A trial begins: it works, or others come or go, so that what it added before says nothing."""
        self.resting, self.rounds, self.added, self.surplus = False, 0, 0, 0.0

    def sleep(self) -> None:
        """It rests from here on."""
        self.resting, self.left = True, self.rest
        self.rest = min(4 * self.rest, LONGEST_REST)

    def rested(self) -> None:
        """A round went by without it."""
        self.left -= 1
        if self.left <= 0:
            self.begin()
