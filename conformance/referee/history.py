"""Data types of the passive protocol checker: link endpoints, observed messages, violations and pending obligations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from conformance._formatting import shown
from dsdproto.registry import Role
from dsdproto.wire.messages import Hello

REORDER_WINDOW_S = 1.0
"""Seconds by which messages that one node sends on different links may appear reordered."""
REACTION_TIME_S = 0.25
"""Seconds that a node may need to act on what it has read."""
MAX_SHOWN_CHARS = 200


@dataclass(eq=False, slots=True)
class Party:
    """One end of a link.

    :param judged: whether its violations are reported. False for mock peers that break rules on purpose.
    :param whole: whether all links of this node are observed, so that all of its input is known.
    """

    name: str
    judged: bool
    whole: bool = False
    hello: Hello | None = None

    def has(self, role: Role) -> bool:
        return self.hello is not None and role in self.hello.roles

    @property
    def node(self) -> bytes:
        """The node id, or the party's name until its HELLO is seen."""
        return self.hello.node_id if self.hello is not None else self.name.encode()

    @property
    def run(self) -> tuple[bytes, bytes]:
        """The node id and instance. The instance changes with each restart."""
        return self.node, self.hello.instance if self.hello is not None else b""


class ChannelView(Protocol):
    """The channel interface used to track leaders and voters; see
    :class:`conformance.referee._channels.ObservedChannel`.
    """

    @property
    def fair(self) -> bool: ...  # Whether the channel is still checked, because no violation has affected it.


class LinkView(Protocol):
    """The link interface used by channels; see :class:`conformance.referee.Link`."""

    name: str
    parties: tuple[Party, Party]
    seats: dict[int, Any]
    """Channels by number."""
    rules: dict[int, Any]
    """Their sender rules."""
    spoiled: bool
    """Whether checking has stopped, such as after a connection-level violation."""
    ended: bool

    @property
    def referee(self) -> RefereeView: ...
    @property
    def sound(self) -> bool: ...  # Whether the link is reliable: no data can have been lost or delayed.
    @property
    def open(self) -> bool: ...
    @property
    def runs(self) -> set[tuple[bytes, bytes]]: ...  # Node id and instance of both ends.
    # Whether a PONG proves that `party` read what was sent at time `at`, and had time to act on it.
    def has_read(self, party: Party, at: float, now: float) -> bool: ...


class RefereeView(Protocol):
    """The protocol checker's interface used by channels; see :class:`conformance.referee.Referee`."""

    slowness: Callable[[], float]
    """Returns the current multiplier for all time limits."""

    @property
    def links(self) -> Sequence[LinkView]: ...
    # Whether more than a grace period lies between two times.
    def outlasts(self, since: float, now: float, grace_s: float = ...) -> bool: ...
    # Whether the sender of a message was running between `since` and that message.
    def was_running(self, told: Observation, since: float) -> bool: ...
    # Records a tentative violation, which is reported if `holds` is still true a little later.
    def suspect(self, told: Observation, broken: Broken, holds: Callable[[], bool]) -> None: ...
    # Whether an earlier instance of this ENLIST's sender led the same view.
    def led_before(self, told: Observation) -> bool: ...


@dataclass(frozen=True, slots=True)
class Observation:
    """One observed message, with its time, link, sender (``by``) and receiver (``to``)."""

    at: float
    """Time in seconds."""
    link: LinkView
    by: Party
    to: Party
    channel: int
    message: Any

    @property
    def place(self) -> str:
        """The time and location for reports, such as `12.345 s, a to v, channel 3`."""
        return f"{self.at:.3f} s, {self.by.name} to {self.to.name}, channel {self.channel}"


@dataclass(frozen=True, slots=True)
class Breach:
    """A reported violation of a specification clause.

    :param said: a one-sentence description, with location and time.
    """

    clause: str
    party: str
    at: float
    said: str
    wanted: str = ""
    got: str = ""
    timed: bool = False
    """Whether the party may only have missed a time limit, for example because its process was paused."""
    frame: str = ""
    """The message that revealed the violation. Empty if the violation is a missing message."""


class Broken(Exception):
    """Raised when a message reveals a violation. ``party`` is at fault, and need not be the sender.

    The other parameters are those of :class:`conformance.verdict.Failed`.
    """

    def __init__(
        self,
        clause: str,
        party: Party,
        said: str,
        wanted: object = "",
        got: object = "",
        *,
        timed: bool = False,
        fields: str = "",
    ) -> None:
        super().__init__(said)
        self.clause, self.party, self.said, self.timed = clause, party, said, timed
        self.wanted, self.got = shown(wanted, fields), shown(got, fields)
        self.after_grace = timed
        """Whether the message is illegal only because of when it came. Mock peers may act late on purpose."""

    @classmethod
    def overdue(
        cls, clause: str, told: Observation, since: float, said: str, wanted: object = "", got: object = ""
    ) -> Broken:
        """Return the violation for a message that is illegal since the time ``since``, and came after its grace period.

        It is a missed time limit only if the sender may have been paused throughout that period.
        """
        broken = cls(clause, told.by, said, wanted, got, timed=not told.link.referee.was_running(told, since))
        broken.after_grace = True
        return broken

    def breach(self, told: Observation) -> Breach:
        """Return the violation to report, with the time and location of the message that revealed it."""
        got = self.got or brief(told.message)
        said = f"{self.said} ({told.place})"
        label = "offending frame" if told.by.name == self.party.name else "revealed by"
        frame = f"{label} ({told.place}): {brief(told.message)}"
        return Breach(self.clause, self.party.name, told.at, said, self.wanted, got, self.timed, frame)


@dataclass(frozen=True, slots=True)
class Obligation:
    """A pending obligation: something that a party still has to do, given the messages observed so far.

    :param said: a description for the report.
    :param about: a key that distinguishes this obligation from earlier and later ones of the same kind.
    :param limit: seconds allowed to fulfill it.
    :param timed: False if the state is a violation in itself, and ``limit`` only its grace period.
    """

    clause: str
    party: Party
    said: str
    about: tuple[object, ...]
    limit: float = 3.0
    timed: bool = True

    def breach(self, now: float) -> Breach:
        """Return the violation to report when the time limit has expired."""
        said = f"{self.said}, and {self.limit:g} s later that has not happened ({now:.3f} s, {self.party.name})"
        return Breach(self.clause, self.party.name, now, said, timed=self.timed)


@dataclass(frozen=True, slots=True)
class Suspicion:
    """A tentative violation, which a message observed late on another link may still explain.

    :param told: the message that revealed it.
    :param holds: returns whether it is still unexplained.
    """

    told: Observation
    broken: Broken
    holds: Callable[[], bool]


def brief(message: Any) -> str:
    """Return a one-line summary of a message."""
    text = shown(message)
    return text if len(text) <= MAX_SHOWN_CHARS else f"{text[: MAX_SHOWN_CHARS - 3]}..."
