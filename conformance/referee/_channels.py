"""The base class for checking one channel's messages for protocol violations. Each sub-protocol has a subclass."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from conformance._formatting import name_of
from conformance.referee._leader_state import LeaderSession
from conformance.referee.history import Broken, Obligation, Observation, Party

MAX_IN_FLIGHT_S = 5.0
"""Seconds after a channel closes beyond which no message can still be in flight on it."""


class ObservedChannel:
    """One observed channel, which connects two roles for one session.

    :param told: the message that opened the channel.
    :param lead: the leader's state for the session, or None for a client that resumes at a voter.
    """

    closing: type
    """The message type that closes the channel, besides ERROR."""

    def __init__(self, told: Observation, lead: LeaderSession | None) -> None:
        self.link = told.link
        self.number = told.channel
        self.opener, self.answerer = told.by, told.to  # sender and receiver
        self.opening: Any = told.message
        self.opened_at = told.at
        self.lead = lead
        self.answered = False
        self.closed = False
        self.closed_at = 0.0
        self.void = False
        """Set after a violation. Nothing that follows on this channel is reported."""
        if lead is not None:
            lead.seats.append(self)  # Register as one of the session's channels.

    @property
    def open(self) -> bool:
        return not self.closed

    @property
    def fair(self) -> bool:
        """Whether this channel is still checked: no violation has occurred on it, its link or its session."""
        return not (self.void or self.link.spoiled or (self.lead is not None and self.lead.void))

    def begin(self, told: Observation) -> None:
        """Check the opening message. Raises :class:`Broken` on a protocol violation."""

    def hear(self, told: Observation) -> None:
        """Check that the channel is open, and then the content of a message that has passed the sender rules.

        Raises :class:`Broken` on a protocol violation.
        """
        if self.closed:
            self._check_after_close(told)
            return
        if type(told.message) is self.closing:
            self.take(told)
            self.close(told.at, told)
        else:
            self.take(told)

    def take(self, told: Observation) -> None:
        """Check a message against the rules of the channel's sub-protocol, and update the tracked state."""
        raise NotImplementedError

    def close(self, at: float, told: Observation | None = None) -> None:
        """Close the channel. ``told`` is the closing message or ERROR, or None if the link was lost."""
        if not self.closed:
            self.closed, self.closed_at = True, at
            self.ended(told)

    def ended(self, told: Observation | None) -> None:
        """Update the session's state after the channel has closed."""

    def owed(self) -> Iterator[Obligation]:
        """Yield what each side is still required to do on this channel, such as answering a request."""
        yield from ()

    def _check_after_close(self, event: Observation) -> None:
        """Raise a violation if the link is reliable and the sender must have known that the channel is closed."""
        too_late = self.link.referee.outlasts(self.closed_at, event.at, MAX_IN_FLIGHT_S)
        if self.link.sound and (too_late or self.link.has_read(event.by, self.closed_at, event.at)):
            name, seconds = name_of(type(event.message)), event.at - self.closed_at
            problem = f"{name} on a channel that has been closed for {seconds:.1f} s"
            raise Broken.overdue("CH-8", event, self.closed_at, problem)

    def due(self, clause: str, party: Party, said: str, *about: object, limit: float = 3.0) -> Obligation:
        """Return an obligation of ``party`` on this channel, described by ``said``, due within ``limit`` seconds."""
        return Obligation(clause, party, f"{said} (channel {self.number} of {self.link.name})", (self, *about), limit)
