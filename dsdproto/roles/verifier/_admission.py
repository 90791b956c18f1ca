"""A verifier's admission queue, and PROGRESS reports for waiting sessions (SPEC.md, clauses V-9, V-17 and V-18).

:class:`Admission` decides which sessions fit in the KV cache and which are queued. This module adds the limits on
waiting, and keeps leaders informed.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Protocol

from dsdproto.effects import Effect, Key, Send, SetTimer
from dsdproto.errors import PeerError
from dsdproto.policy.admission import Admission, Tenant, Turnover
from dsdproto.registry import ErrorCode, Feature
from dsdproto.wire.messages import Progress, Verify

EVICTION_TIMER = "make room"
"""Timer: an admitted session may have been idle long enough to be evicted for a queued one."""
PREFILL_DONE = "read"
"""Timer, with the session's key: its prefill is complete, and a VERIFY should have arrived by now."""
MIN_PROGRESS_INTERVAL_S, MAX_PROGRESS_INTERVAL_S = 1.0, 5.0
"""Seconds between two PROGRESS messages of a session: if its numbers have changed, and if they have not."""


class WaitingSession(Tenant, Protocol):
    """A verifier's session, as the admission queue sees it."""

    key: Key
    cached: int
    round: int
    """round number of its last VERIFY; 0 before the first"""
    pending: Verify | None
    assigned: bool
    """whether it was admitted before, and ASSIGNED was sent"""
    entered: float
    """time of its first admission"""
    told: tuple[float, int, int]
    """(time, queue position, computed positions) of its last PROGRESS"""

    @property
    def missing(self) -> int:
        """Positions of its prefix that are not computed."""
        ...

    @property
    def progress(self) -> int:
        """Computed positions to report to its leader."""
        ...


@dataclass(slots=True)
class AdmissionQueue[S: WaitingSession]:
    """Admits and evicts sessions, and reports progress for those that wait."""

    admission: Admission[S]
    max_waiting: int
    max_wait: float
    turnover: Turnover = field(default_factory=Turnover)
    """estimates waiting times and retry delays from the durations of past sessions"""
    features: dict[int, frozenset[int]] = field(default_factory=dict)
    """negotiated features by link"""
    displaced: int = 0
    """number of evictions so far"""
    _evict_at: float = 0.0
    """deadline of the eviction timer"""
    _reported_at: float = 0.0
    """time of the last round of PROGRESS reports"""

    @property
    def free_places(self) -> int:
        """Number of additional sessions that would be admitted now, or from the queue within ``max_wait``."""
        admission, running, places = self.admission, len(self.admission.inside), self.max_waiting
        if interval_s := self.turnover.between(running):
            places = int(min(places, self.max_wait / interval_s))
        # While sessions wait, none is admitted immediately: the KV cache may fill before the session limit is reached.
        return places - len(admission.waiting) + (0 if admission.waiting else admission.sessions - running)

    def enter(self, guest: S, now: float, effects: list[Effect]) -> bool:
        """Admit or queue the new session ``guest``, and return whether it was admitted.

        Raises PeerError(OVERLOADED) if the queue is full or too slow, or if the leader does not support PROGRESS.
        """
        if self.admission.arrive(guest):
            guest.entered = now
            return True
        waiting = len(self.admission.waiting)
        # Expected wait: the time between two completions, times the position in the queue.
        wait = self.turnover.between(len(self.admission.inside)) * self.admission.place(guest)
        if waiting > self.max_waiting or wait > self.max_wait or not self._supports_progress(guest):
            self.admission.leave(guest)
            raise self._full(now)
        self._send_progress(guest, now, effects)
        return False

    def late(self, now: float) -> list[tuple[S, PeerError]]:
        """Return the sessions that were never admitted and have exceeded ``max_wait``, each with its error."""
        late = [each for each in self.admission.waiting if now >= each.since + self.max_wait and not each.assigned]
        return [(session, self._full(now)) for session in late]

    def _full(self, now: float) -> PeerError:
        running, waiting = len(self.admission.inside), len(self.admission.waiting)
        text = f"this verifier is full: {running} sessions are running and {waiting} are queued"
        return PeerError(ErrorCode.OVERLOADED, "V-9", text, retry=self.turnover.come_back(now, running))

    def come_back(self, guest: S, now: float, effects: list[Effect]) -> None:
        """Readmit or queue an evicted session that has received a new request."""
        if not self.admission.arrive(guest) and self._supports_progress(guest):
            self._send_progress(guest, now, effects)

    def ended(self, guest: S, now: float) -> None:
        """Record the output length and duration of a session that its leader has released."""
        self.admission.forecast.ended(guest.grown)
        self.turnover.ended(now - guest.entered)

    def settle(self, now: float, effects: list[Effect]) -> tuple[list[S], list[S]]:
        """Run admission between two jobs. Return the admitted sessions, and those whose KV state must be released."""
        entered, evicted = self.admission.settle(now)
        self.displaced += len(evicted)
        for session in entered:
            if not session.assigned:
                session.entered = now
        if self.admission.waiting and self.admission.look_again != self._evict_at:
            self._evict_at = self.admission.look_again
            effects.append(SetTimer(EVICTION_TIMER, self._evict_at))
        return entered, evicted

    def tell(self, guests: Iterable[S], now: float, effects: list[Effect]) -> None:
        """Send rate-limited PROGRESS for sessions that are queued or await a verdict. Call it after each job."""
        if now < self._reported_at + MIN_PROGRESS_INTERVAL_S:
            return
        self._reported_at = now
        for session in guests:
            if session.pending is None and not self.admission.place(session):
                continue
            at, *numbers = session.told
            changed = numbers != [self.admission.place(session), session.progress]
            if now >= at + (
                MIN_PROGRESS_INTERVAL_S if changed else MAX_PROGRESS_INTERVAL_S
            ) and self._supports_progress(session):
                self._send_progress(session, now, effects)

    def has_read(self, guest: S, now: float, effects: list[Effect]) -> None:
        """Send PROGRESS if the prefill is complete and no VERIFY has arrived for a while. The leader is then waiting
        for this report to migrate the session here (clause L-17).
        """
        if guest.missing or guest.round or guest.pending is not None or not self._supports_progress(guest):
            return
        if now >= guest.entered + MIN_PROGRESS_INTERVAL_S:
            self._send_progress(guest, now, effects)
        else:
            effects.append(SetTimer((PREFILL_DONE, guest.key), guest.entered + MIN_PROGRESS_INTERVAL_S))

    def _supports_progress(self, guest: S) -> bool:
        """Return whether the session's leader supports PROGRESS."""
        return Feature.PROGRESS in self.features.get(guest.key[0], ())

    def _send_progress(self, guest: S, now: float, effects: list[Effect]) -> None:
        place = self.admission.place(guest)
        guest.told = (now, place, guest.progress)
        effects.append(Send(*guest.key, Progress(place=place, computed=guest.progress)))
