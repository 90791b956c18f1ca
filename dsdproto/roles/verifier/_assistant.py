"""An idle verifier acts as a pipeline stage for another verifier's prefill (clause PF-6).

Its own sessions come first. It refuses a reservation (SEAT) while it has any, and cancels one when a session arrives.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from dsdproto.effects import (
    AfterSent,
    Compute,
    Computed,
    Event,
    Key,
    Received,
    Refuse,
    Send,
    SetTimer,
    TimerFired,
)
from dsdproto.effects import Speaker as EffectQueue
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode
from dsdproto.roles.stage import Stage
from dsdproto.wire.messages import Seat, Vacate

ASSISTANT = "assistant"
"""Prefixes the stage's job and timer keys, as ``(ASSISTANT, key)``. By itself, it is the key of the idle timer."""
IDLE_TIMEOUT_S = 60.0
"""Seconds without messages after which a reservation ends, because it holds memory and pauses standby sessions."""


@dataclass(slots=True)
class Assistant(EffectQueue):
    """A pipeline stage that shares its verifier's executor. If it offers no layers, it refuses all reservations."""

    stage: Stage = field(default_factory=lambda: Stage(()))

    @property
    def seats(self) -> tuple[Key, ...]:
        """The channel of the verifier that it assists, if any."""
        return () if self.stage.tenant is None else (self.stage.tenant.key,)

    def owns(self, event: Event) -> bool:
        """Return whether an event is for the assistant and not for the verifier's sessions."""
        if isinstance(event, Received):
            return isinstance(event.message, Seat) or (event.link, event.channel) in self.seats
        tag = event.job if isinstance(event, Computed) else event.key if isinstance(event, TimerFired) else None
        return (tag[0] if isinstance(tag, tuple) else tag) == ASSISTANT

    def handle(self, event: Event, busy: bool, now: float) -> None:
        """Handle a link event, or one that it :meth:`owns`. ``busy``: the verifier has sessions or is draining."""
        match event:
            case Received(link, channel, Seat()) if busy:
                error = PeerError(ErrorCode.OVERLOADED, "LY-2", "this verifier is busy with its own sessions")
                self.out.append(Refuse(link, channel, error))
            case Computed(job=(_, job)):
                self._forward(replace(event, job=job), now)
            case TimerFired(key=(_, key)):
                self._forward(TimerFired(key), now)
            case TimerFired():
                self.vacate(now)
            case _:
                self._forward(event, now)
                if isinstance(event, Received) and (event.link, event.channel) in self.seats:
                    self.out.append(SetTimer(ASSISTANT, now + IDLE_TIMEOUT_S))

    def vacate(self, now: float) -> None:
        """Cancel the reservation, if any. The other verifier computes the rest (clause PF-3)."""
        for key in self.seats:
            self.out.append(Send(*key, Vacate()))
            self._forward(Received(*key, Vacate()), now)

    def _forward(self, event: Event, now: float) -> None:
        """Pass an event to the stage, and tag its jobs and timers so that their results are routed back here."""
        for effect in self.stage.handle(event, now):
            if isinstance(effect, Compute):
                effect = replace(effect, job=(ASSISTANT, effect.job))
            elif isinstance(effect, AfterSent):
                effect = replace(effect, key=(ASSISTANT, effect.key))
            self.out.append(effect)
