"""The words in which a history is told: who says what to whom, what breaks a clause, and what is still owed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from conformance.wording import name_of, shown
from dsdproto.registry import Role
from dsdproto.wire.messages import Hello

SLACK = 1.0
"""Seconds by which what one node says on two links may be seen in another order than it was said in."""
SHOWN = 200


@dataclass(eq=False, slots=True)
class Party:
    """One end of a link.

    :param judged: what it breaks is told. Peers that break rules on purpose are not judged.
    :param whole: every link of this node is in the history, so that who said something to it is known.
    """

    name: str
    judged: bool
    whole: bool = False
    hello: Hello | None = None

    def has(self, role: Role) -> bool:
        return self.hello is not None and role in self.hello.roles

    @property
    def node(self) -> bytes:
        """Node id; its name, as long as there is no HELLO."""
        return self.hello.node_id if self.hello is not None else self.name.encode()

    @property
    def run(self) -> tuple[bytes, bytes]:
        """Node id and instance: another one after a restart."""
        return self.node, self.hello.instance if self.hello is not None else b""


class SeatView(Protocol):
    """What a leader's or a voter's record knows of its channels; see :class:`conformance.referee.seats.Seat`."""

    @property
    def fair(self) -> bool: ...


class LinkView(Protocol):
    """What a channel may ask of its link; see :class:`conformance.referee.Link`."""

    name: str
    parties: tuple[Party, Party]
    seats: dict[int, Any]
    spoiled: bool
    ended: bool

    @property
    def referee(self) -> RefereeView: ...
    @property
    def sound(self) -> bool: ...
    @property
    def open(self) -> bool: ...
    @property
    def runs(self) -> set[tuple[bytes, bytes]]: ...
    def has_read(self, party: Party, at: float, now: float) -> bool: ...


class RefereeView(Protocol):
    """What a channel may ask of the referee; see :class:`conformance.referee.Referee`."""

    slowness: Callable[[], float]

    @property
    def links(self) -> Sequence[LinkView]: ...
    def suspect(self, told: Told, broken: Broken, holds: Callable[[], bool]) -> None: ...
    def led_before(self, told: Told) -> bool: ...


@dataclass(frozen=True, slots=True)
class Told:
    """One message."""

    at: float
    """seconds"""
    link: LinkView
    by: Party
    to: Party
    channel: int
    message: Any

    @property
    def place(self) -> str:
        """`12.345 s, a to v, channel 3`."""
        return f"{self.at:.3f} s, {self.by.name} to {self.to.name}, channel {self.channel}"


@dataclass(frozen=True, slots=True)
class Breach:
    """A clause that a judged party broke.

    :param said: one sentence, with the place and the time.
    """

    clause: str
    party: str
    at: float
    said: str
    wanted: str = ""
    got: str = ""
    timed: bool = False
    """it holds only if the party had time enough, as the referee reckons it"""


class Broken(Exception):
    """Raised where a message breaks a clause; who said it need not be the one to blame."""

    def __init__(
        self, clause: str, party: Party, said: str, wanted: object = "", got: object = "", *, timed: bool = False
    ) -> None:
        super().__init__(said)
        self.clause, self.party, self.said, self.timed = clause, party, said, timed
        self.wanted, self.got = shown(wanted), shown(got)

    def breach(self, told: Told) -> Breach:
        got = self.got or brief(told.message)
        said = f"{self.said} ({told.place})"
        return Breach(self.clause, self.party.name, told.at, said, self.wanted, got, self.timed)


@dataclass(frozen=True, slots=True)
class Debt:
    """What a party has to do yet, as far as the history shows.

    :param about: the thing that is owed, once: a debt that is paid and another one of its kind are two.
    :param limit: seconds that this may take.
    """

    clause: str
    party: Party
    said: str
    about: tuple[object, ...]
    limit: float = 3.0

    def breach(self, now: float) -> Breach:
        said = f"{self.said}, and {self.limit:g} s later that has not happened ({now:.3f} s, {self.party.name})"
        return Breach(self.clause, self.party.name, now, said, timed=True)


@dataclass(frozen=True, slots=True)
class Suspicion:
    """What is a breach unless something on another link, which may be seen late, explains it.

    :param holds: whether nothing has done so yet.
    """

    told: Told
    broken: Broken
    holds: Callable[[], bool]


def brief(message: Any) -> str:
    """A message in a line."""
    text = f"{name_of(type(message))} {shown(message)}"
    return text if len(text) <= SHOWN else f"{text[: SHOWN - 3]}..."
