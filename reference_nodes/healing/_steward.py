"""When a machine takes its share of the plan, and when it measures itself again. Times are in seconds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from reference_nodes.healing._machines import Machine, Span, answers
from reference_nodes.healing._plan import Share, plan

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
    _wanted: Span | None = None
    _since: float | None = None
    _holders: dict[str, Span] = field(default_factory=dict)

    def look(self, machines: Sequence[Machine], layers: int, quiet: bool, now: float) -> Change | None:
        """What to change now, if anything. Whoever asks then says at once that it holds the new share, not yet ready.

        :param machines: all that live, this one among them.
        :param quiet: no answer is under way on any of them.
        """
        holders = {each.id: each.holds for each in machines if each.holds is not None}
        if any(holders.get(name) != span for name, span in self._holders.items()):
            self.lost = now
        self._holders = holders
        me, share = next(each for each in machines if each.id == self.me), plan(machines, layers).get(self.me)
        wanted = None if share is None else share.layers
        if wanted == me.holds or me.room is None:
            self._since = None
            return None
        if self._since is None or wanted != self._wanted:
            self._since, self._wanted = now, wanted
        if now < self._due(me, machines):
            return None
        if not answers(machines, layers):
            return Change(share, urgent=True)
        needed = me.ready and not answers((each for each in machines if each is not me), layers)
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
    """the last value on which two measurements in a row agreed"""
    due: float = -inf
    """when to measure again, as soon as the machine is idle"""
    _last: float | None = None

    def measured(self, seconds: float, now: float) -> None:
        """Take a measurement."""
        agrees = self._last is not None and max(seconds, self._last) <= ALIKE * min(seconds, self._last)
        if agrees and self._last is not None:
            self.seconds = min(seconds, self._last)
        self._last, self.due = seconds, now + (LATER if agrees else AGAIN)
