"""The links of guests: browsers without a certificate, which draft for their own questions (spec/guests.md).

They are kept apart from the links of members, so whatever goes through those never meets a guest.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import partial

import trio

from dsdproto.effects import Event, LinkUp, Received
from dsdproto.errors import PeerError
from dsdproto.identity import guest_id
from dsdproto.registry import GUEST_PROTOCOL, TUNNEL_PROTOCOL, ErrorCode, Feature, Role, Scope
from dsdproto.versions import KNOWN_ROLES
from dsdproto.wire.messages import Hello, Limits, StatusRequest
from reference_nodes.addresses import TUNNEL_PATH
from reference_nodes.network.link import Link, LinkOptions, Owner
from reference_nodes.network.tls import websockets
from reference_nodes.network.transport import Opened, WireCount
from reference_nodes.runtime.host import Host

MOST_GUESTS = 32
MOST_ENDING = 4
"""Connections of one guest: its link, and older ones that are being closed."""
LIMITS = Limits(max_payload=1 << 16, max_channels=1, heartbeat_ms=5000)
"""A drafter opens no channel and sends little. A phone's radio sleeps, so it gets more time than a member."""
_FOR_LINK = re.compile(rb"GET %b[ ?]" % TUNNEL_PATH.encode())

Page = Callable[[trio.SocketStream, bytes], Awaitable[None]]
"""Answers an HTTP request, of which these bytes were read."""


class _GuestLink(Link):
    async def _hand_over(self, event: Event, owner: Owner) -> None:
        if isinstance(event, LinkUp):
            roles = {*event.peer.roles, *(offer.role for offer in event.peer.models)}
            if {role for role in roles if role in KNOWN_ROLES} != {Role.DRAFTER}:
                text = "a guest has the role drafter, and no other"
                return self.refuse(0, PeerError(ErrorCode.ROLE_UNSUPPORTED, "G-3", text, scope=Scope.CONNECTION))
            event = replace(event, guest=True)
        elif isinstance(event, Received) and event.channel == 0 and not isinstance(event.message, StatusRequest):
            return  # What it says of load, certificates or members counts for nothing (clause G-3).
        await super()._hand_over(event, owner)


class GuestLinks:
    """Who is a guest of a node, and the link of each.

    :param numbers: for links, shared with those of members.
    """

    def __init__(self, host: Host, numbers: Iterator[int]) -> None:
        self.known: dict[bytes, str] = {}
        """by node id: what each calls itself"""
        self.links: dict[bytes, Link] = {}
        """by node id, from the WebSocket's handshake on"""
        self.page: Page | None = None
        """None: the node's port serves no page"""
        self._host, self._numbers = host, numbers
        self._open = Counter[bytes]()

    def welcome(self, guest: bytes, name: str = "") -> None:
        """From now on the key of this node id gets a link."""
        self.known[guest] = name

    def put_out(self, guest: bytes) -> None:
        """End its link, and give it no other."""
        self.known.pop(guest, None)
        if (link := self.links.pop(guest, None)) is not None:
            link.close("the guest was put out")

    async def receive(
        self, transport: trio.SocketStream, head: bytes, where: str
    ) -> Callable[[], Awaitable[None]] | None:
        """What serves the HTTP request that begins with ``head``; None: it is no guest's.

        Raises NoGuest for a key that gets no link, and what the transport raises.
        """
        if not _FOR_LINK.match(head):
            return None if self.page is None else partial(self.page, transport, head)
        if GUEST_PROTOCOL.encode() not in head or TUNNEL_PROTOCOL.encode() in head:
            return None
        stream, key = await websockets().accept_guest(transport, head, where, lambda key: self._takes(guest_id(key)))
        return partial(self._run, stream, guest_id(key), where)

    def _takes(self, guest: bytes) -> bool:
        room = self._open[guest] < MOST_ENDING and (guest in self.links or len(self.links) < MOST_GUESTS)
        return guest in self.known and room and Role.LEADER in self._host.machine.roles

    async def _run(self, stream: trio.abc.Stream, guest: bytes, where: str) -> None:
        if not self._takes(guest):  # It may have been put out during the handshake.
            return
        if (older := self.links.get(guest)) is not None:
            older.close("the guest has a newer link")
        opened, options = Opened(stream, WireCount(), None, guest), LinkOptions(_for_guests(self._host.machine.hello))
        link = _GuestLink(next(self._numbers), opened, False, where, self._host, options, lambda: "{}")
        self.links[guest] = link
        self._open[guest] += 1
        try:
            await link.run(self)
        finally:
            self._open -= Counter([guest])
            if self.links.get(guest) is link:
                del self.links[guest]

    # A link asks its owner for these three. Who may stay is settled before it begins.

    def admit(self, link: Link) -> str:
        return ""

    async def came_up(self, link: Link) -> None:
        pass

    async def went_down(self, link: Link) -> None:
        pass


def _for_guests(hello: Hello) -> Hello:
    """A guest does not learn what else this node is or has (clause G-3)."""
    features = tuple(feature for feature in hello.features if feature != Feature.PLACEMENT)  # Clause PL-1.
    return replace(hello, roles=(int(Role.LEADER),), models=(), limits=LIMITS, features=features)
