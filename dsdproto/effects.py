"""Events in, effects out: the whole surface between a role machine and the world.

A machine is driven by ``machine.handle(event, now) -> list[Effect]`` with ``now`` in seconds on any monotonic clock.
The driver performs the effects in order. It may be the Trio host, the simulator, or a test that reads like a
sequence chart. A machine never learns which.

Links are small integers that the driver gives to live, authenticated connections; a channel is one attachment of
two roles to one session within a link (SPEC.md, "Channels"). Roles on one node use a link as well, with no network in
between.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from dsdproto.errors import PeerError
from dsdproto.registry import Role
from dsdproto.wire.messages import Hello, ModelOffer

Key = tuple[int, int]
"""(link, channel)"""
LOCAL_NEAR = -1
"""The link between the roles of one node, as its opener (client or leader) sees it."""
LOCAL_FAR = -2
"""The other end."""

# ---------------------------------------------------------------- events


@dataclass(frozen=True, slots=True)
class LinkUp:
    """A link finished its handshake; ``peer`` is what the other side said of itself. The same link comes up again where
    that has changed (clause C-18)."""

    link: int
    peer: Hello
    features: frozenset[int]
    dialer: bool
    """this side dialed, so it opens odd channels"""
    place: str = ""
    """the machine at the other end, as far as the driver knows: equal for two that would be lost together; empty: this
    one, or unknown"""
    state: bool = False
    """a connection of the state plane (clause ST-13), which is for verifiers alone"""
    guest: bool = False
    """the peer has no certificate: it drafts for the sessions that name it, and for no others (clause G-4)"""
    own: Hello | None = None
    """what this side said in the handshake, if that may be out of date by now"""
    limited: bool = False
    """whether the peer's certificate restricts its roles (clause RC-1)"""


class DownCause(Enum):
    """Why a link ended."""

    CLOSED = auto()
    """one side closed it on purpose"""
    PROTOCOL_ERROR = auto()
    TIMED_OUT = auto()
    """heartbeats stopped (clause H-3); the peer may still be running"""
    RESET = auto()
    """the stream ended without GOODBYE, as after a crash or a proxy restart"""
    REPLACED = auto()
    """another link between the same two nodes takes its place (clause C-14)"""


@dataclass(frozen=True, slots=True)
class LinkDown:
    """A link is gone, with all its channels. ``reason`` is for people, and ``cause`` for code."""

    link: int
    reason: str
    cause: DownCause = DownCause.CLOSED


@dataclass(frozen=True, slots=True)
class Received:
    """A valid message that is legal in its channel's phase."""

    link: int
    channel: int
    message: Any


@dataclass(frozen=True, slots=True)
class TimerFired:
    """A timer set by this machine is due. Late and duplicate firings are harmless."""

    key: Hashable


@dataclass(frozen=True, slots=True)
class Computed:
    """A compute job ended. Exactly one of ``result`` and ``error`` is set."""

    job: Any
    result: Any = None
    error: str | None = None


@dataclass(frozen=True, slots=True)
class Unreached:
    """The node of a :class:`Reach` has no address that is known here, or does not answer there."""

    node_id: bytes


Event = LinkUp | LinkDown | Received | TimerFired | Computed | Unreached

# ---------------------------------------------------------------- effects


@dataclass(frozen=True, slots=True)
class Send:
    """Queue a message on a channel of a link. On a link that is gone nothing happens: LinkDown follows or has come."""

    link: int
    channel: int
    message: Any


@dataclass(frozen=True, slots=True)
class Persist:
    """Store ``record`` durably; only once that is done perform ``then``. There is no other way to say it."""

    record: Any
    then: tuple[Effect, ...]


@dataclass(frozen=True, slots=True)
class SetTimer:
    """Fire ``key`` at time ``at``; replaces an earlier timer with the same key."""

    key: Hashable
    at: float


@dataclass(frozen=True, slots=True)
class CancelTimer:
    key: Hashable


@dataclass(frozen=True, slots=True)
class Compute:
    """Run ``work`` (a value that a backend understands) away from the event loop; answer with :class:`Computed`."""

    job: Any
    work: Any
    beside: bool = False
    """it may run while the role's other work does, and is not to hold that up"""


@dataclass(frozen=True, slots=True)
class Deliver:
    """Hand ``item`` to the application that owns the machine (committed tokens, the end of a stream, an error)."""

    item: Any


@dataclass(frozen=True, slots=True)
class Refuse:
    """The peer broke a rule: tell it (an ERROR from ``error``) and end what the error's scope says."""

    link: int
    channel: int
    error: PeerError


@dataclass(frozen=True, slots=True)
class CloseLink:
    """End a link in good order after what is queued was sent."""

    link: int
    reason: str


@dataclass(frozen=True, slots=True)
class Tell:
    """Hand ``event`` to another role of the same node, at once; nothing happens if the node does not have it."""

    role: Role
    event: Any


@dataclass(frozen=True, slots=True)
class Reach:
    """Connect to the state plane of a node, where its address is known: LinkUp or :class:`Unreached` follows."""

    node_id: bytes


@dataclass(frozen=True, slots=True)
class AfterSent:
    """Fire ``key`` once the bulk data that ``channel`` has queued so far has left: its sender waits for room.

    A driver may wait for everything that is queued on the link instead. Nothing fires for a channel that closes first.
    """

    link: int
    key: Hashable
    channel: int = 0


@dataclass(frozen=True, slots=True)
class Show:
    """This role has these models from now on, in place of what HELLO said: peers are told (clause C-18)."""

    models: tuple[ModelOffer, ...]


Effect = (
    Send | Persist | SetTimer | CancelTimer | Compute | Deliver | Refuse | CloseLink | Tell | Reach | AfterSent | Show
)


@dataclass(slots=True)
class Speaker:
    """A machine whose parts say in one place what should happen, so that none of them has to hand it on."""

    out: list[Effect] = field(default_factory=list, init=False)
    """because of the event that is being handled, in order"""

    def taken(self) -> list[Effect]:
        """What is in :attr:`out`, which is empty from here on."""
        effects, self.out = self.out, []
        return effects
