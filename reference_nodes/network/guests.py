"""Links to guests: browsers without a certificate that draft for their own requests (spec/guests.md).

They are stored separately from links to cluster members, so code that iterates over member links never sees a guest.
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

MAX_GUESTS = 32
MAX_CONNECTIONS_PER_GUEST = 4
"""Maximum connections per guest: its current link, plus older ones that are closing."""
LIMITS = Limits(max_payload=1 << 16, max_channels=1, heartbeat_ms=5000)
"""A drafter opens no channels and sends little. The heartbeat is longer than a member's, as phone radios sleep."""
_LINK_REQUEST = re.compile(rb"GET %b[ ?]" % TUNNEL_PATH.encode())

Page = Callable[[trio.SocketStream, bytes], Awaitable[None]]
"""Serves an HTTP request, given the connection and the bytes already read from it."""


class _GuestLink(Link):
    async def _hand_over(self, event: Event, owner: Owner) -> None:
        if isinstance(event, LinkUp):
            roles = {*event.peer.roles, *(offer.role for offer in event.peer.models)}
            if {role for role in roles if role in KNOWN_ROLES} != {Role.DRAFTER}:
                text = "a guest (a browser that is not a cluster member) must have only the drafter role"
                return self.refuse(0, PeerError(ErrorCode.ROLE_UNSUPPORTED, "G-3", text, scope=Scope.CONNECTION))
            event = replace(event, guest=True)
        elif isinstance(event, Received) and event.channel == 0 and not isinstance(event.message, StatusRequest):
            return  # What it says of load, certificates or members counts for nothing (clause G-3).
        await super()._hand_over(event, owner)


class GuestLinks:
    """The registered guests of a node, and their links.

    :param numbers: the source of link numbers, shared with member links.
    """

    def __init__(self, host: Host, numbers: Iterator[int]) -> None:
        self.known: dict[bytes, str] = {}
        """each guest's self-chosen name, by node ID"""
        self.links: dict[bytes, Link] = {}
        """by node ID, from the WebSocket handshake onward"""
        self.page: Page | None = None
        """handler for the web UI, or None if the node's port does not serve it"""
        self._host, self._numbers = host, numbers
        self._open = Counter[bytes]()

    def welcome(self, guest: bytes, name: str = "") -> None:
        """Allow the guest with this node ID to open a link."""
        self.known[guest] = name

    def put_out(self, guest: bytes) -> None:
        """Close a guest's link and refuse new ones."""
        self.known.pop(guest, None)
        if (link := self.links.pop(guest, None)) is not None:
            link.close("the guest was put out")

    async def receive(
        self, transport: trio.SocketStream, head: bytes, where: str
    ) -> Callable[[], Awaitable[None]] | None:
        """Return the handler for the HTTP request that begins with ``head``, or None if it is not from a guest.

        Raises NoGuest if the guest's key is refused. Transport errors propagate.
        """
        if not _LINK_REQUEST.match(head):
            return None if self.page is None else partial(self.page, transport, head)
        if GUEST_PROTOCOL.encode() not in head or TUNNEL_PROTOCOL.encode() in head:
            return None
        stream, key = await websockets().accept_guest(transport, head, where, lambda key: self._accepts(guest_id(key)))
        return partial(self._run, stream, guest_id(key), where)

    def _accepts(self, guest: bytes) -> bool:
        has_capacity = self._open[guest] < MAX_CONNECTIONS_PER_GUEST and (
            guest in self.links or len(self.links) < MAX_GUESTS
        )
        return guest in self.known and has_capacity and Role.LEADER in self._host.machine.roles

    async def _run(self, stream: trio.abc.Stream, guest: bytes, where: str) -> None:
        if not self._accepts(guest):  # The guest may have been removed during the handshake.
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

    # A link calls these three methods on its owner. They do nothing, since a guest is admitted before its link starts.

    def admit(self, link: Link) -> str:
        return ""

    async def came_up(self, link: Link) -> None:
        pass

    async def went_down(self, link: Link) -> None:
        pass


def _for_guests(hello: Hello) -> Hello:
    """Return a HELLO that hides this node's other roles and its models from a guest (clause G-3)."""
    members_only = Feature.PLACEMENT, Feature.CLEARING  # Clauses PL-1 and DK-9.
    features = tuple(feature for feature in hello.features if feature not in members_only)
    return replace(hello, roles=(int(Role.LEADER),), models=(), limits=LIMITS, features=features)
