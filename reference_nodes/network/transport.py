"""Opens the streams that links run on, and counts every byte that crosses them.

The counter sits below TLS, so it sees records as they are on the wire, handshake and all.
"""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from typing import Any

import trio
from cryptography import x509

from dsdproto.errors import NodeError
from dsdproto.registry import ALPN, ALPN_STATE, ALPN_WEIGHTS, MAX_TEXT, ErrorCode
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Error
from dsdpsystem._network import write_socket
from reference_nodes.network import tls
from reference_nodes.network.connect_errors import ConnectError, PlainForbidden, explain
from reference_nodes.trust import NodeIdentity

PROTOCOLS = (ALPN, ALPN_STATE, ALPN_WEIGHTS)
"""That nodes speak at the port where they listen."""


@dataclass(slots=True)
class WireCount:
    """Bytes of a TCP stream."""

    received: int = 0
    sent: int = 0
    writes: int = 0


class CountingStream(trio.abc.Stream):
    """A stream that counts what passes through it."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.stream = stream
        self.count = WireCount()
        self.unread = b""
        """was read and counted, and comes once more"""
        self._socket = getattr(stream, "socket", None)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self.stream.send_all(data)
        self.count.sent += len(data)
        self.count.writes += 1

    def send_nowait(self, data: bytes) -> int:
        """Send as much as the kernel takes at once; returns how many bytes that is. Faults are left to ``send_all``."""
        if self._socket is None:  # a WebSocket
            return 0
        try:
            sent = write_socket(self._socket.fileno(), data)
        except OSError:
            return 0
        self.count.sent += sent
        self.count.writes += 1
        return sent

    async def wait_send_all_might_not_block(self) -> None:
        await self.stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        if self.unread:
            await trio.lowlevel.checkpoint()
            data = self.unread[:max_bytes]
            self.unread = self.unread[len(data) :]
            return data
        data = await self.stream.receive_some(max_bytes)
        self.count.received += len(data)
        return data

    async def aclose(self) -> None:
        await self.stream.aclose()


@dataclass(slots=True)
class Opened:
    """A stream that is ready for HELLO."""

    stream: trio.abc.Stream
    """one with ``send_nowait`` and ``flush``, as :class:`~.tls_stream.TlsStream`, saves task switches"""
    count: WireCount
    handshake: WireCount | None
    """what TLS cost before the first frame; None where it could not be seen"""
    node_id: bytes | None
    """what the peer's certificate proves; None without TLS"""
    alpn: str = ALPN
    """which protocol it is for"""
    name: str = ""
    """in the peer's certificate"""
    certificate: x509.Certificate | None = None
    """the peer's"""
    address: str = ""
    """of a peer that was accepted, where the socket does not tell it"""

    async def discard(self) -> None:
        """Close the stream before HELLO."""
        await trio.aclose_forcefully(self.stream)


class TlsTransport:
    """Mutual TLS with nodes of one cluster. Raises what :meth:`NodeIdentity.check_validity` raises."""

    def __init__(self, identity: NodeIdentity) -> None:
        self.use(identity)

    def use(self, identity: NodeIdentity) -> None:
        """Make links with this one from now on; those that are up stay."""
        self.identity = identity
        self._clients = {alpn: tls.client_context(identity, alpn) for alpn in PROTOCOLS}
        self._server = tls.server_context(identity, *PROTOCOLS)

    async def dial(self, host: str, port: int, alpn: str = ALPN) -> Opened:
        """Raises :class:`ConnectError`."""
        stream = await tls.connect(host, port, self.identity, context=self._clients[alpn], alpn=alpn)
        counting = CountingStream(stream.transport_stream)
        stream.transport_stream = counting
        node_id, name = await _proved(stream), tls.peer_called(stream)
        return Opened(stream, counting.count, None, node_id, alpn, name, tls.peer_certificate(stream))

    async def dial_state(self, host: str, port: int) -> Opened:
        """A connection of the state plane (clause ST-13). Raises :class:`ConnectError`."""
        return await self.dial(host, port, ALPN_STATE)

    async def accept(self, transport: trio.SocketStream) -> Opened:
        """Raises :class:`ConnectError`; the transport is closed then."""
        return await self.accept_from(CountingStream(transport), peer_name(transport))

    async def accept_from(self, counting: CountingStream, where: str) -> Opened:
        """The same on any stream; ``where`` is the peer's address."""
        try:
            stream = await tls.accept(counting, self._server, alpn=PROTOCOLS, where=where)  # type: ignore[arg-type]
        except OSError as fault:
            await trio.aclose_forcefully(counting)
            raise explain(where, fault) from fault
        count = counting.count
        handshake = WireCount(count.received, count.sent, count.writes)
        alpn = stream.tls.selected_alpn_protocol() or ALPN
        node_id, name = await _proved(stream, tell=True), tls.peer_called(stream)
        return Opened(stream, count, handshake, node_id, alpn, name, tls.peer_certificate(stream), where)


class PlainTransport:
    """TCP on loopback, for tests. Nobody proves anything."""

    async def dial(self, host: str, port: int) -> Opened:
        """Raises :class:`ConnectError`."""
        return _plain(await tls.connect_plain(host, port, allow_plain_loopback=True))

    async def accept(self, transport: trio.SocketStream) -> Opened:
        """Raises :class:`ConnectError` for a peer that is not on this machine."""
        try:
            tls.require_loopback(transport.socket.getpeername()[0], allow_plain_loopback=True)
        except (PlainForbidden, OSError) as fault:
            await trio.aclose_forcefully(transport)
            raise fault if isinstance(fault, ConnectError) else explain(peer_name(transport), fault) from fault
        return _plain(transport)


def peer_name(transport: trio.SocketStream) -> str:
    """HOST:PORT of the other end, for people."""
    try:
        host, port = transport.socket.getpeername()[:2]
    except OSError:
        return "a disconnected peer"
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _plain(transport: trio.SocketStream) -> Opened:
    counting = CountingStream(transport)
    return Opened(counting, counting.count, WireCount(), None)


async def _proved(stream: Any, tell: bool = False) -> bytes:
    """The peer's node id. ``tell``: a peer whose certificate is no good hears of it in place of HELLO (clause T-8)."""
    try:
        return tls.peer_node_id(stream)
    except NodeError as fault:
        if tell:
            refusal = Error(code=int(ErrorCode.IDENTITY_MISMATCH), clause="T-4", text=str(fault)[:MAX_TEXT])
            with trio.move_on_after(1.0), contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await stream.send_all(encode_message(0, refusal))
                await stream.aclose()
        await trio.aclose_forcefully(stream)
        raise
