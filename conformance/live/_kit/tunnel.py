"""The suite's end of a WebSocket (section 4.3): a stream of bytes, cut into messages and fragments at random."""

from __future__ import annotations

import random
from collections.abc import Sequence

import trio
from wsproto import ConnectionType, WSConnection, events
from wsproto.extensions import PerMessageDeflate
from wsproto.utilities import RemoteProtocolError

from conformance.live._kit.peer import CHUNK
from conformance.verdict import Failed

PATH, SUBPROTOCOL = "/dsdp/link", "dsdp.tls.1"
SIZES = (0, 1, 2, 5, 60, 125, 126, 1000)
"""Fragment sizes in bytes. Lengths from 126 up use a different encoding."""


class Tunnel(trio.abc.Stream):
    """A byte stream over a WebSocket. ``side`` says whether the suite is the HTTP client or server."""

    def __init__(self, transport: trio.SocketStream, side: ConnectionType, rng: random.Random) -> None:
        self.socket = transport.socket
        self.sizes: Sequence[int] = SIZES
        self._transport, self._rng = transport, rng
        self._machine = WSConnection(side)
        self._writing = trio.StrictFIFOLock()
        self._unread = b""
        self._closed = False

    async def upgrade(
        self, host: str, subprotocols: Sequence[str], headers: Sequence[tuple[bytes, bytes]] = ()
    ) -> events.AcceptConnection | None:
        """Do the client handshake, offering compression as browsers do. Return None if it is not accepted."""
        offers = [PerMessageDeflate()]
        await self.send_events(events.Request(host, PATH, [*offers], [*headers], [*subprotocols]))
        answer = await self.next_event()
        return answer if isinstance(answer, events.AcceptConnection) else None

    async def hold(self) -> None:
        """Keep the connection open until the case ends."""
        async with self._transport:
            await trio.sleep_forever()

    async def send_events(self, *outgoing: events.Event) -> None:
        """Send events, unless the node has closed the WebSocket."""
        async with self._writing:
            if not self._closed:
                await self._transport.send_all(b"".join(map(self._machine.send, outgoing)))

    async def next_event(self) -> events.Event | None:
        """Return the next event, or None if the node has disconnected or does not speak WebSocket."""
        try:
            while (event := next(self._machine.events(), None)) is None:
                if not (data := await self._transport.receive_some(CHUNK)):
                    break
                self._machine.receive_data(bytes(data))
        except (RemoteProtocolError, trio.BrokenResourceError):
            event = None
        self._closed |= event is None or isinstance(event, events.CloseConnection)
        return event

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        outgoing: list[events.Event] = []
        rest = bytes(data)
        while rest:
            size = self._rng.choice(self.sizes)
            piece, rest = rest[:size], rest[size:]
            outgoing.append(events.BytesMessage(piece, message_finished=not rest or self._rng.random() < 0.5))
            if self._rng.random() < 0.1:
                outgoing.append(events.Ping(b"between"))
        await self.send_events(*outgoing)

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        while not (self._unread or self._closed):
            match await self.next_event():
                case events.BytesMessage(data=data):
                    self._unread = bytes(data)
                case events.Ping() as ping:
                    await self.send_events(ping.response())
                case events.TextMessage():
                    raise Failed("W-1", "the node sends a WebSocket text message", "binary messages", "text")
        taken = self._unread[:max_bytes]
        self._unread = self._unread[len(taken) :]
        return taken

    async def wait_send_all_might_not_block(self) -> None:
        await self._transport.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._transport.aclose()
