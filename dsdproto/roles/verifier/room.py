"""Which sessions of a verifier have room, and what the others are told (SPEC.md, clauses V-9, V-17 and V-18)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

from dsdproto.effects import Effect, Key, Send, SetTimer
from dsdproto.errors import PeerError
from dsdproto.policy.admission import Admission, Tenant, Turnover
from dsdproto.registry import ErrorCode, Feature
from dsdproto.wire.messages import Progress, Verify

MAKE_ROOM = "make room"
"""Timer: somebody inside has been idle for so long that its room is for those who wait."""
READ = "read"
"""Timer, with the session's key: its prefix is read, and by now a VERIFY should have come."""
SOONEST, LATEST = 1.0, 5.0
"""Seconds between two PROGRESS of a session: when its numbers have changed, and when they have not."""


class WaitingSession(Tenant, Protocol):
    """A verifier's session, as the admission queue sees it."""

    key: Key
    cached: int
    round: int
    """of its last VERIFY; 0: none has come"""
    pending: Verify | None
    assigned: bool
    """it had room before"""
    entered: float
    """when it first had"""
    told: tuple[float, int, int]
    """when it was told its place in line and the positions computed, and these"""

    @property
    def missing(self) -> int:
        """Positions of its prefix that are not computed."""
        ...

    @property
    def progress(self) -> int:
        """Positions that its leader is told of."""
        ...


S = TypeVar("S", bound=WaitingSession)


@dataclass(slots=True)
class AdmissionQueue(Generic[S]):
    """Lets sessions in, sends some out again, and tells those who wait."""

    admission: Admission[S]
    max_waiting: int
    max_wait: float
    turnover: Turnover = field(default_factory=Turnover)
    features: dict[int, frozenset[int]] = field(default_factory=dict)
    """by link"""
    displaced: int = 0
    """sessions that had to give up their room so far"""
    _looks: float = 0.0
    """when the timer is set for"""
    _told: float = 0.0
    """when anybody was told something last"""

    @property
    def free_places(self) -> int:
        """How many more sessions would get room, or a place in the queue that is served within ``max_wait``."""
        admission, inside, places = self.admission, len(self.admission.inside), self.max_waiting
        if between := self.turnover.between(inside):
            places = int(min(places, self.max_wait / between))
        # While sessions wait, nobody gets in at once: the KV cache may be full before the sessions are used up.
        return places - len(admission.waiting) + (0 if admission.waiting else admission.sessions - inside)

    def enter(self, guest: S, now: float, effects: list[Effect]) -> bool:
        """A session comes; whether it has room at once.

        Raises PeerError(OVERLOADED) where nobody more may wait, or where it would have to do so in silence.
        """
        if self.admission.arrive(guest):
            guest.entered = now
            return True
        waiting = len(self.admission.waiting)
        wait = self.turnover.between(len(self.admission.inside)) * self.admission.place(guest)
        if waiting > self.max_waiting or wait > self.max_wait or not self._hears(guest):
            self.admission.leave(guest)
            raise self._full(now)
        self._tell(guest, now, effects)
        return False

    def late(self, now: float) -> list[tuple[S, PeerError]]:
        """Who waited for its first room for so long that nobody may want it any more, and what to say."""
        found: list[tuple[S, PeerError]] = []
        for guest in self.admission.waiting:
            if now < guest.since + self.max_wait:
                break  # they wait in the order in which they came
            if not guest.assigned:
                found.append((guest, self._full(now)))
        return found

    def _full(self, now: float) -> PeerError:
        inside, waiting = len(self.admission.inside), len(self.admission.waiting)
        text = f"{inside} sessions are all that this verifier holds now, and {waiting} wait"
        return PeerError(ErrorCode.OVERLOADED, "V-9", text, retry=self.turnover.come_back(now, inside))

    def come_back(self, guest: S, now: float, effects: list[Effect]) -> None:
        """A session whose room was given away is asked for again."""
        if not self.admission.arrive(guest) and self._hears(guest):
            self._tell(guest, now, effects)

    def ended(self, guest: S, now: float) -> None:
        """Its leader has what it wanted of a session."""
        self.admission.forecast.ended(guest.grown)
        self.turnover.ended(now - guest.entered)

    def settle(self, now: float, effects: list[Effect]) -> tuple[list[S], list[S]]:
        """Between two jobs: (who came in, whose computed prefix has to go)."""
        entered, gone = self.admission.settle(now)
        self.displaced += len(gone)
        for guest in entered:
            if not guest.assigned:
                guest.entered = now
        if self.admission.waiting and self.admission.look_again != self._looks:
            self._looks = self.admission.look_again
            effects.append(SetTimer(MAKE_ROOM, self._looks))
        return entered, gone

    def tell(self, guests: Iterable[S], now: float, effects: list[Effect]) -> None:
        """Work was done: those who wait for room or for a verdict hear of it, now and then."""
        if now < self._told + SOONEST:
            return
        self._told = now
        for guest in guests:
            if guest.pending is None and not self.admission.place(guest):
                continue
            at, *numbers = guest.told
            changed = numbers != [self.admission.place(guest), guest.progress]
            if now >= at + (SOONEST if changed else LATEST) and self._hears(guest):
                self._tell(guest, now, effects)

    def has_read(self, guest: S, now: float, effects: list[Effect]) -> None:
        """A piece of its prefix was computed. If it was the last one, and no VERIFY has come for a while, its leader
        waits for that to move the session here (clause L-17).
        """
        if guest.missing or guest.round or guest.pending is not None or not self._hears(guest):
            return
        if now >= guest.entered + SOONEST:
            self._tell(guest, now, effects)
        else:
            effects.append(SetTimer((READ, guest.key), guest.entered + SOONEST))

    def _hears(self, guest: S) -> bool:
        return Feature.PROGRESS in self.features.get(guest.key[0], ())

    def _tell(self, guest: S, now: float, effects: list[Effect]) -> None:
        place = self.admission.place(guest)
        guest.told = (now, place, guest.progress)
        effects.append(Send(*guest.key, Progress(place=place, computed=guest.progress)))


Lobby = AdmissionQueue  # its earlier name
Guest = WaitingSession  # its earlier name
