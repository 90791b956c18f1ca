"""Admission control for a worker whose KV cache holds a limited number of sessions: which run, and which queue.

::

    arrive() --> waiting, in fair order --> inside --> leave()
                   ^                          |
                   +------- preempted --------+-- idle while others wait: evicted until arrive()

One user's sessions run in the order of ``since``, and only the newest is preempted. Between callers, only one that
holds more is, and never its last session. So sessions cannot preempt each other in a cycle. A session's final length is
unknown when it starts, so :class:`Forecast` estimates it from completed sessions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Protocol

from dsdproto.policy.fair_share import RecentUse, caller_of, fair_order, user_of

IDLE_TIMEOUT_S = 10.0
"""Seconds without a request after which a session may be evicted to admit another."""
PREEMPT_AFTER_S = 0.5
"""Seconds for which a session waits for a free slot, before it may take one from a caller that holds more."""
SMOOTHING = 0.1
"""Weight of a new sample in the moving average of session durations."""


class Tenant(Protocol):
    """The view of a session that admission control needs."""

    @property
    def key(self) -> Hashable: ...

    since: float
    """time at which the session reached the cluster, which determines its place in the queue"""
    idle_since: float | None
    """time of the response to its last request; None while a request is pending"""

    @property
    def size(self) -> int:
        """KV cache positions that the session needs for its next request."""
        ...

    @property
    def grown(self) -> int:
        """Tokens generated so far."""
        ...

    @property
    def left(self) -> int:
        """Maximum number of tokens still to be generated."""
        ...


@dataclass(slots=True)
class Forecast:
    """Estimate of output length: :attr:`usual` is the 90th percentile of recently completed sessions."""

    usual: int = 1024
    """output length in tokens; the default applies until a session has completed"""
    least: int = 64
    """minimum number of additional tokens expected from any session"""
    _lengths: deque[int] = field(default_factory=lambda: deque(maxlen=64))

    def ended(self, tokens: int) -> None:
        """Record the output length of a completed session."""
        self._lengths.append(tokens)
        self.usual = sorted(self._lengths)[9 * (len(self._lengths) - 1) // 10]

    def growth(self, tenant: Tenant) -> int:
        """Return the number of additional tokens that the session is expected to generate."""
        return min(tenant.left, max(self.usual - tenant.grown, self.least))


def _same_tag(tenant: Tenant) -> bytes:
    return b""


@dataclass(slots=True)
class Admission[T: Tenant]:
    """Admitted and queued sessions, under limits on their number and on their total KV cache positions.

    :param positions: capacity of the KV cache; None for no limit.
    :param tag: returns a session's caller tag (:mod:`.fair_share`). By default, all have the same.
    """

    sessions: int
    positions: int | None = None
    forecast: Forecast = field(default_factory=Forecast)
    tag: Callable[[T], bytes] = _same_tag
    use: RecentUse = field(default_factory=RecentUse)
    is_paused: bool = False
    """whether sessions that are still queued stay so, because the model is about to be unloaded"""
    inside: dict[Hashable, T] = field(default_factory=dict)
    """admitted sessions, by key"""
    waiting: list[T] = field(default_factory=list)
    look_again: float = 0.0
    """time before which the first queued session cannot fit, unless another session leaves"""
    _places: dict[Hashable, int] = field(default_factory=dict)
    """position in :attr:`waiting` by key, starting at 1"""

    def arrive(self, tenant: T) -> bool:
        """Admit a session and return True, or queue it until :meth:`settle` admits it and return False."""
        if not (self.waiting or self.is_paused) and self._fits(tenant):
            self.inside[tenant.key] = tenant
            return True
        self.waiting.append(tenant)
        self._sort()
        if self.waiting[0] is tenant:
            self.look_again = 0.0
        return False

    def _sort(self) -> None:
        self.waiting.sort(key=_since)
        self.waiting[:] = fair_order(self.waiting, self.tag, self.use.of, map(self.tag, self.inside.values()))
        self._places = {each.key: place for place, each in enumerate(self.waiting, 1)}

    def displaced_by(self, tenant: T, owner: Callable[[T], bytes], exempt: Callable[[T], bool]) -> list[T]:
        """Return the sessions to evict so that ``tenant`` fits, or none if fair sharing does not justify evictions.

        They are the newest sessions of owners that hold at least twice as much as ``tenant``'s owner would. The factor
        keeps two busy owners from evicting each other in turn. Every owner keeps one session.
        """
        victims: list[T] = []
        while not self._fits(tenant, without=victims):
            held: dict[bytes, list[T]] = {}
            for each in self.inside.values():
                if each not in victims and not exempt(each):
                    held.setdefault(owner(each), []).append(each)
            claim = self._share([*held.pop(owner(tenant), []), tenant])
            largest = max([each for each in held.values() if len(each) > 1], key=self._share, default=[])
            if self._share(largest) < 2 * claim:
                return []
            victims.append(largest[-1])
        return victims

    def _share(self, tenants: list[T]) -> float:
        """Return the fraction that they take of the sessions or of the positions, whichever is larger."""
        positions = sum([tenant.size for tenant in tenants]) / self.positions if self.positions else 0.0
        return max(len(tenants) / max(self.sessions, 1), positions)

    def leave(self, tenant: T) -> None:
        """Remove a session that has ended or moved. Unknown sessions are ignored."""
        self.look_again = 0.0
        if self.inside.pop(tenant.key, None) is None and (place := self.place(tenant)):
            del self.waiting[place - 1]
        if self._places:
            self._sort()

    def place(self, tenant: T) -> int:
        """Return the session's position in the queue, starting at 1, or 0 if it is not queued."""
        return self._places.get(tenant.key, 0)

    def settle(self, now: float) -> tuple[list[T], list[T]]:
        """Enforce the limits and return the (admitted, evicted) sessions. Call it only between forward passes."""
        if self.positions is None and not self.waiting:
            return [], []
        evicted = self._shrink(now)
        admitted: list[T] = []
        while self.waiting and (evicted or now >= self.look_again) and not (self.is_paused and self._is_drained()):
            tenant = self.waiting[0] if not self.is_paused else next(x for x in self.waiting if x.grown)
            if not self._fits(tenant):
                if (idle := self._idle(now)) and self._fits(tenant, without=idle):
                    evicted.append(self.inside.pop(idle[0].key))
                    continue
                victims = self._victims_for(tenant) if now >= tenant.since + PREEMPT_AFTER_S else []
                if not victims or any(each is other for each in victims for other in admitted):
                    self.look_again = self._next_chance(tenant, now)
                    break
                self.waiting += [self.inside.pop(each.key) for each in victims]
                evicted += victims
            self.inside[tenant.key] = self.waiting.pop(self.place(tenant) - 1)
            self._sort()
            if tenant.idle_since is not None:
                tenant.idle_since = now  # Give a newly admitted session time to receive a request.
            admitted.append(tenant)
        return admitted, evicted

    def _is_drained(self) -> bool:
        """Return whether no queued session has begun its response. Those that have are finished during a pause."""
        return not any(each.grown for each in self.waiting)

    def _victims_for(self, tenant: T) -> list[T]:
        """Return the sessions of other callers to preempt, or else those of other users of the same caller."""
        tag, own = self.tag, caller_of(self.tag(tenant))
        of_others = self.displaced_by(tenant, lambda each: caller_of(tag(each)), lambda _: False)
        return of_others or self.displaced_by(tenant, tag, lambda each: caller_of(tag(each)) != own)

    def _next_chance(self, tenant: T, now: float) -> float:
        """Return when an admitted session can have been idle for long enough, or ``tenant`` may preempt one."""
        since = [now if each.idle_since is None else each.idle_since for each in self.inside.values()]
        if all(self.tag(each) == self.tag(tenant) for each in self.inside.values()):
            return min(since) + IDLE_TIMEOUT_S
        due = tenant.since + PREEMPT_AFTER_S
        return due if now < due else now + PREEMPT_AFTER_S

    def unsettled(self, now: float) -> bool:
        """Return whether :meth:`settle` may have something to change."""
        if self.waiting and now >= self.look_again and not (self.is_paused and self._is_drained()):
            return True
        return self.positions is not None and sum([tenant.size for tenant in self.inside.values()]) > self.positions

    def _shrink(self, now: float) -> list[T]:
        """Evict and return sessions until the admitted ones, which may have grown, fit again."""
        evicted: list[T] = []
        if self.positions is None:
            return evicted
        used = sum([tenant.size for tenant in self.inside.values()])
        while used > self.positions and len(self.inside) > 1:
            idle = self._idle(now)
            tenant = idle[0] if idle else self._newest_of_largest()
            del self.inside[tenant.key]
            used -= tenant.size
            evicted.append(tenant)
            if not idle:
                self.waiting.insert(0, tenant)
                self._sort()
        return evicted

    def _newest_of_largest(self) -> T:
        """Return the newest session of the caller and user that hold most, among those that have several."""
        candidates = list(self.inside.values())
        for name_of in (caller_of, user_of):
            held: dict[bytes, list[T]] = {}
            for each in candidates:
                held.setdefault(name_of(self.tag(each)), []).append(each)
            candidates = max([each for each in held.values() if len(each) > 1], key=self._share, default=candidates)
        return max(reversed(candidates), key=_since)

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
        """Return the sessions that are idle enough to be evicted, longest idle first."""
        found = [t for t in self.inside.values() if t.idle_since is not None and now >= t.idle_since + IDLE_TIMEOUT_S]
        return sorted(found, key=lambda tenant: tenant.idle_since or 0.0)


@dataclass(slots=True)
class Turnover:
    """Compute retry delays for refused sessions from the average session duration. Each caller gets a later slot."""

    least: float = 1.0
    most: float = 300.0
    """minimum and maximum retry delay, in seconds"""
    took: float = 0.0
    """moving average of the session duration in seconds; 0 until a session has ended"""
    _next: float = 0.0

    def ended(self, seconds: float) -> None:
        """Record the duration of a completed session."""
        self.took += (SMOOTHING if self.took else 1.0) * (seconds - self.took)

    def between(self, served: int) -> float:
        """Return the expected seconds between two completions while ``served`` sessions run concurrently."""
        return self.took / max(served, 1)

    def come_back(self, now: float, served: int) -> float:
        """Reserve the next slot that no earlier caller was given, and return the seconds until then."""
        self._next = min(max(self._next, now) + (self.between(served) or self.least), now + self.most)
        return max(self.least, self._next - now)


def _since(tenant: Tenant) -> float:
    return tenant.since
