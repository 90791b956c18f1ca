"""When a machine takes its share of the plan, and when it measures itself again. Times are in seconds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from reference_nodes.healing._machines import Machine, Span, answers
from reference_nodes.healing._plan import Reason, Share, plan

AGREE = 5.0
"""For which a plan must stand. Machines hear of each other every two seconds, so all have the same one by then."""
GRACE = 15.0
"""After a machine was lost, before another takes its layers: it may only be starting again."""
SETTLE = 30.0
"""Before a machine gives back what is needed no more: whoever came may go again."""
UNKNOWN = 60.0
"""For which the others wait for a machine that does not say yet what it has room for."""
AGAIN, LATER = 20.0, 3600.0
"""From one measurement of a machine's speed to the next: while they differ, and once two agree."""
ALIKE = 1.15
"""Ratio up to which two measurements agree."""


@dataclass(frozen=True, slots=True)
class Change:
    """What a machine is to hold from now on."""

    share: Share | None
    """None: nothing"""
    urgent: bool
    """the model does not answer, so there is no answer to wait for"""


@dataclass(slots=True)
class Steward:
    """Of the machine ``me``, for one model. Ask it about once a second.

    :param lost: when this machine last missed one that held layers. At its start it cannot know who is about to come.
    """

    me: str
    lost: float = -inf
    due: float = field(default=inf, init=False)
    """before then no change comes, unless the machines are other than at the last look"""
    _wanted: Span | None = None
    _since: float | None = None
    _holders: set[str] = field(default_factory=set)

    def look(self, machines: Sequence[Machine], layers: int, quiet: bool, now: float) -> Change | None:
        """What to change now, if anything. Whoever asks then says at once that it holds the new share, not yet ready.

        :param machines: all that live, this one among them.
        :param quiet: no answer is under way on any of them.
        """
        if self._holders - {each.id for each in machines}:
            self.lost = now
        self._holders = {each.id for each in machines if each.holds is not None}
        me, shares = next(each for each in machines if each.id == self.me), plan(machines, layers)
        share = shares.get(self.me)
        wanted = None if share is None else share.layers
        if wanted == me.holds or me.room is None:
            self._since, self.due = None, inf
            return None
        if self._since is None or wanted != self._wanted:
            self._since, self._wanted = now, wanted
        self.due = self._due(me, machines)
        if now < self.due:
            return None
        if share is not None and not answers(machines, layers):
            return Change(share, urgent=share.reason in (Reason.OWN, Reason.STANDS_IN))
        # Only those count that stay as they are: two that go at once would each rely on the other.
        staying = [each for each in machines if each.id in shares and shares[each.id].layers == each.holds]
        needed = me.holds is not None and not answers(staying, layers)
        return Change(share, urgent=False) if (quiet or not me.ready) and not needed else None

    def _due(self, me: Machine, machines: Sequence[Machine]) -> float:
        assert self._since is not None
        if self._wanted is None:
            return self._since + (SETTLE if me.ready else AGREE)
        if me.keeps and me.holds is None and me.room is not None and me.room.whole:
            return self._since  # It takes the model whatever the others do.
        unknown = any(each.room is None for each in machines)
        return max(self._since + (UNKNOWN if unknown else AGREE), self.lost + GRACE)


@dataclass(slots=True)
class Speed:
    """How long a forward takes on this machine. Other work disturbs a measurement, so one alone is never believed."""

    seconds: float | None = None
    """a value on which two measurements in a row agreed; it stays until two agree on a clearly different one"""
    due: float = -inf
    """when to measure again, as soon as the machine is idle"""
    _last: float | None = None

    def measured(self, seconds: float, now: float) -> None:
        """Take a measurement."""
        last, self._last = self._last, seconds
        if last is None or not _alike(last, seconds):
            self.due = now + AGAIN
            return
        self.due = now + LATER
        # Noise must not move the value, or it would carry a machine across a limit of the plan some day.
        if self.seconds is None or not _alike(self.seconds, min(last, seconds)):
            self.seconds = min(last, seconds)


def _alike(one: float, other: float) -> bool:
    return max(one, other) <= ALIKE * min(one, other)
