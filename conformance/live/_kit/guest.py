"""Mock guests (section 4.5): drafters from outside the cluster, which connect by WebSocket with a registered key."""

from __future__ import annotations

import base64
import hashlib
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, cast

import trio
from wsproto import ConnectionType, events

from conformance.case import WELCOME
from conformance.live._kit.drafter import MockDrafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.hello import hello_of
from conformance.live._kit.peer import Peer
from conformance.live._kit.tunnel import PATH, Tunnel
from conformance.verdict import DOOR as ADAPTER_VIOLATION
from conformance.verdict import Failed, Silence
from dsdproto.registry import Role
from dsdproto.wire.messages import Attach

SUBPROTOCOL = "dsdp.guest.1"
HTTP_SWITCHING, FORBIDDEN = 101, 403  # HTTP status codes.


class GuestPeer(Peer):
    """A mock peer that is connected over a WebSocket, without TLS."""

    @property
    def tunnel(self) -> Tunnel:
        return cast(Tunnel, self.stream)

    @property
    def peer_id(self) -> bytes:
        """The id of the node under test, as authenticated on a cluster member's connection."""
        return cast(bytes, self.site.hello.node_id)

    def _close_half(self) -> None:
        """Shut down sending, once, and keep reading to see whether the node closes its side."""
        self.closes = False
        with suppress(OSError):
            self.tunnel.socket.shutdown(socket.SHUT_WR)


async def request(
    t: LiveHarness, subprotocols: Sequence[str], target: str = PATH, headers: Sequence[tuple[bytes, bytes]] = ()
) -> tuple[Tunnel, int]:
    """Request a guest WebSocket. Return the tunnel and the HTTP status, or 0 if the node sent no valid response."""
    transport = await t.site.dial.tcp(t.trial.seconds())
    # A seeded RNG picks the WebSocket fragment sizes. The task keeps the socket open until the case ends.
    tunnel = Tunnel(transport, ConnectionType.CLIENT, t.trial.dice(f"{t.trial.source}/cuts"))
    t.nursery.start_soon(tunnel.hold)
    with trio.move_on_after(t.trial.seconds()):
        with suppress(trio.BrokenResourceError):
            await tunnel.send_events(events.Request(t.site.dial.address, target, [], [*headers], [*subprotocols]))
        answer = await tunnel.next_event()
        if isinstance(answer, events.AcceptConnection):
            t.trial.expect("G-1", "the wrong subprotocol was selected", SUBPROTOCOL, answer.subprotocol)
            return tunnel, HTTP_SWITCHING
        return tunnel, answer.status_code if isinstance(answer, events.RejectConnection) else 0
    raise Silence("G-1", "a guest's WebSocket upgrade request is not answered", "a status", "nothing")


@dataclass
class Guest:
    """A guest key and its links. :meth:`welcome` registers the key with the node under test."""

    t: LiveHarness
    key: str
    known: bool = False  # Whether the key is currently registered.
    links: list[GuestPeer] = field(default_factory=list)

    @classmethod
    def new(cls, t: LiveHarness) -> Guest:
        return cls(t, base64.urlsafe_b64encode(t.rng.randbytes(18)).decode())

    @property
    def node_id(self) -> bytes:
        """The node id derived from the key (clause G-2)."""
        return hashlib.sha256(b"DSDP guest v1\x00" + self.key.encode("ascii")).digest()

    @property
    def subprotocols(self) -> list[str]:
        return [SUBPROTOCOL, f"key.{self.key}"]

    @property
    def sessions(self) -> set[bytes]:
        """Ids of the sessions that this guest was attached to, on any of its links."""
        received = (arrival.message for link in self.links for arrival in link.arrivals)
        return {message.session for message in received if isinstance(message, Attach)}

    async def welcome(self) -> bool:
        """Register the key. Return whether the node had capacity for it."""
        self.known = await self._call_adapter(WELCOME)
        return self.known

    async def remove(self) -> None:
        """Revoke the key at the node under test."""
        self.known = False
        await self._call_adapter("put_out")

    async def _call_adapter(self, verb: str) -> bool:
        """Send a command with this key to the adapter that controls the node. Return whether it succeeded."""
        assert self.t.site.tell is not None
        return await self.t.site.tell(self.t.trial, verb, self.key)

    async def dial(self, *, greet: bool = True, **hello: Any) -> GuestPeer:
        """Open a link as a drafter for the case's own model. ``hello`` overrides fields of HELLO."""
        tunnel, status = await request(self.t, self.subprotocols)
        if status != HTTP_SWITCHING:
            raise Failed("G-1", "a registered guest key is refused", HTTP_SWITCHING, status)
        return await self.link(tunnel, greet=greet, **hello)

    async def link(self, tunnel: Tunnel, *, greet: bool = True, **hello: Any) -> GuestPeer:
        """Like :meth:`dial`, over a WebSocket that is already open."""
        t = self.t
        identity = t.identity()  # Never presented; it only supplies the cluster id.
        defaults: dict[str, Any] = {"roles": (Role.DRAFTER,), "models": (t.own_model().drafter().offer(),)}
        message = hello_of(identity, t.rng, **{"node_id": self.node_id, **defaults, **hello})
        peer = GuestPeer(f"guest-{len(t.peers) + 1}", t.trial, cast(Any, tunnel), identity, message)
        peer.site = t.site
        self.links.append(peer)
        t.peers.append(peer)
        t.nursery.start_soon(peer.read)
        if greet:
            await peer.greet()
        return peer

    async def drafts(self) -> MockDrafter:
        """Open a new link that accepts every session and mostly proposes the target's tokens."""
        model = self.t.own_model().drafter(60_000)  # Agrees with the target with probability 60,000 / 65,536.
        drafter = MockDrafter(self.t, await self.dial(models=(model.offer(),)), model)
        self.t.nursery.start_soon(drafter.serve)
        await drafter.peer.alive("H-2")
        return drafter


@asynccontextmanager
async def registered_guests(t: LiveHarness, count: int) -> AsyncIterator[list[Guest]]:
    """Register ``count`` guests. On exit, remove them and any that the case added to the list."""
    guests = [Guest.new(t) for _ in range(count)]
    try:
        for guest in guests:
            if not await guest.welcome():
                raise Failed(
                    ADAPTER_VIOLATION, f"the node cannot register the {count} guests this case needs", "ok", "an error"
                )
        yield guests
    finally:
        with trio.CancelScope(shield=True):
            for guest in guests:
                if guest.known:
                    await guest.remove()
