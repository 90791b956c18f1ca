"""Who is worked for now, and who waits: a worker keeps the computed prefixes of so many sessions and no more.

::

    arrive() --> waiting, in the order of ``since`` --> inside --> leave()
                   ^                                      |
                   +------- the latest gives way ---------+-- idle, and somebody waits: away, until arrive()

Whoever is inside came before whoever waits, and only the latest gives way: so the oldest is always served to its end,
and no set of sessions displaces one another in turn. How much a stream will still grow nobody knows when it begins;
:class:`Forecast` learns it from those that ended.
"""

from __future__ import annotations

from bisect import bisect_left, insort, insort_left
from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

IDLE_AFTER = 10.0
"""Seconds without a request after which a session's room is for others."""
GAIN = 0.1


class Tenant(Protocol):
    """A session as admission sees it."""

    @property
    def key(self) -> Hashable: ...

    since: float
    """when it came to the cluster: its place in line goes by that"""
    idle_since: float | None
    """when its last request was answered; None: one is waiting"""

    @property
    def size(self) -> int:
        """Positions that it takes for its next request."""
        ...

    @property
    def grown(self) -> int:
        """Tokens of its stream so far."""
        ...

    @property
    def left(self) -> int:
        """Tokens that its stream may still grow by."""
        ...


T = TypeVar("T", bound=Tenant)


@dataclass(slots=True)
class Forecast:
    """How long streams get: nine of ten of the last ones were no longer than :attr:`usual`."""

    usual: int = 1024
    """tokens; before any has ended, a guess"""
    least: int = 64
    """tokens that a stream is expected to grow by in any case"""
    _lengths: deque[int] = field(default_factory=lambda: deque(maxlen=64))

    def ended(self, tokens: int) -> None:
        """A stream ended with so many tokens."""
        self._lengths.append(tokens)
        self.usual = sorted(self._lengths)[9 * (len(self._lengths) - 1) // 10]

    def growth(self, tenant: Tenant) -> int:
        """Tokens that its stream will likely grow by."""
        return min(tenant.left, max(self.usual - tenant.grown, self.least))


@dataclass(slots=True)
class Admission(Generic[T]):
    """Room for so many sessions with so many positions together.

    :param positions: None: as many as there are.
    """

    sessions: int
    positions: int | None = None
    forecast: Forecast = field(default_factory=Forecast)
    inside: dict[Hashable, T] = field(default_factory=dict)
    waiting: list[T] = field(default_factory=list)
    look_again: float = 0.0
    """until when the next in line cannot fit, unless somebody leaves"""

    def arrive(self, tenant: T) -> bool:
        """Take a session in; False: it waits in line, until :meth:`settle` says otherwise."""
        if not self.waiting and self._fits(tenant):
            self.inside[tenant.key] = tenant
            return True
        insort(self.waiting, tenant, key=_since)
        return False

    def displaced_by(self, tenant: T, owner: Callable[[T], bytes], exempt: Callable[[T], bool]) -> list[T]:
        """Return the sessions that have to leave so that ``tenant`` fits, or none if it has no claim to their room.

        They are the latest of the owners that hold at least twice as much as its own would. The factor keeps two busy
        owners from displacing each other in turn. Every owner keeps one session.
        """
        leaving: list[T] = []
        while not self._fits(tenant, without=leaving):
            held: dict[bytes, list[T]] = {}
            for each in self.inside.values():
                if each not in leaving and not exempt(each):
                    held.setdefault(owner(each), []).append(each)
            claim = self._share([*held.pop(owner(tenant), []), tenant])
            largest = max([each for each in held.values() if len(each) > 1], key=self._share, default=[])
            if self._share(largest) < 2 * claim:
                return []
            leaving.append(largest[-1])
        return leaving

    def _share(self, tenants: list[T]) -> float:
        """Return the fraction that they take of the sessions or of the positions, whichever is larger."""
        positions = sum([tenant.size for tenant in tenants]) / self.positions if self.positions else 0.0
        return max(len(tenants) / max(self.sessions, 1), positions)

    def leave(self, tenant: T) -> None:
        """It is over, or goes elsewhere. Unknown ones are fine."""
        self.look_again = 0.0
        if self.inside.pop(tenant.key, None) is None and tenant in self.waiting:
            self.waiting.remove(tenant)

    def place(self, tenant: T) -> int:
        """In line for room: 1 is next; 0: it does not wait."""
        if tenant.key in self.inside:
            return 0
        first = bisect_left(self.waiting, tenant.since, key=_since)
        return next((i + 1 for i in range(first, len(self.waiting)) if self.waiting[i] is tenant), 0)

    def settle(self, now: float) -> tuple[list[T], list[T]]:
        """Make ends meet: (who came in, who gave up its room), for a time at which nobody is being computed."""
        if self.positions is None and not self.waiting:
            return [], []
        gone = self._shrink(now)
        entered: list[T] = []
        while self.waiting and (gone or now >= self.look_again):
            tenant = self.waiting[0]
            if not self._fits(tenant):
                idle = self._idle(now)
                if not idle or not self._fits(tenant, without=idle):
                    # Who is busy now may have been idle for long enough then, at the earliest.
                    since = [now if each.idle_since is None else each.idle_since for each in self.inside.values()]
                    self.look_again = min(since) + IDLE_AFTER
                    break
                self.inside.pop(idle[0].key)
                gone.append(idle[0])
                continue
            self.inside[tenant.key] = self.waiting.pop(0)
            if tenant.idle_since is not None:
                tenant.idle_since = now  # who was let in just now gets a chance to be asked
            entered.append(tenant)
        return entered, gone

    def unsettled(self, now: float) -> bool:
        """Whether :meth:`settle` may have something to change."""
        if self.waiting and now >= self.look_again:
            return True
        return self.positions is not None and sum([tenant.size for tenant in self.inside.values()]) > self.positions

    def _shrink(self, now: float) -> list[T]:
        """Who has to go because those inside have grown."""
        gone: list[T] = []
        if self.positions is None:
            return gone
        used = sum([tenant.size for tenant in self.inside.values()])
        while used > self.positions and len(self.inside) > 1:
            idle = self._idle(now)
            tenant = idle[0] if idle else max(reversed(self.inside.values()), key=_since)
            del self.inside[tenant.key]
            used -= tenant.size
            gone.append(tenant)
            if not idle:
                insort_left(self.waiting, tenant, key=_since)
        return gone

    def _fits(self, tenant: T, without: list[T] | None = None) -> bool:
        others = [other for other in self.inside.values() if not without or other not in without]
        if not others:
            return True
        if len(others) >= self.sessions:
            return False
        if self.positions is None:
            return True
        expected = [other.size + self.forecast.growth(other) for other in (*others, tenant)]
        return sum(expected) <= self.positions

    def _idle(self, now: float) -> list[T]:
        """Those whose room is free for others, the longest idle first."""
        found = [t for t in self.inside.values() if t.idle_since is not None and now >= t.idle_since + IDLE_AFTER]
        return sorted(found, key=lambda tenant: tenant.idle_since or 0.0)


@dataclass(slots=True)
class Turnover:
    """When there will be room again, from how long sessions take: each who asks gets a later time."""

    least: float = 1.0
    most: float = 300.0
    took: float = 0.0
    """seconds that a session is served, smoothed; 0: none has ended yet"""
    _next: float = 0.0

    def ended(self, seconds: float) -> None:
        """A session was served for so long."""
        self.took += (GAIN if self.took else 1.0) * (seconds - self.took)

    def between(self, served: int) -> float:
        """Seconds from one end to the next, with so many served at one time."""
        return self.took / max(served, 1)

    def come_back(self, now: float, served: int) -> float:
        """Seconds until the next place that was promised to nobody."""
        self._next = min(max(self._next, now) + (self.between(served) or self.least), now + self.most)
        return max(self.least, self._next - now)


def _since(tenant: Tenant) -> float:
    return tenant.since
