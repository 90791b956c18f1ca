"""A TLS-terminating proxy between two nodes of a test cluster, so that their traffic can be checked.

Nodes authenticate each other's keys, and the suite issued those keys. The proxy therefore presents to each node the
identity of the other. It does not modify the data. Network faults (:mod:`conformance.chaos.network`) are injected
between the proxy and the dialing node.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

import trio

from conformance.chaos.network import BROKEN, CHUNK, Wire, end_of
from conformance.reach.pki import Identity
from conformance.referee import Link, Party
from conformance.trial import Trial
from dsdproto.registry import ALPN, ALPN_STATE

HANDSHAKE_TIMEOUT_S = 10.0
CLOSE_TIMEOUT_S = 0.5
"""Seconds allowed for the last bytes of a gracefully closed link."""
Stream = trio.SSLStream[trio.SocketStream]


class _Node(Protocol):
    name: str
    identity: Identity

    def target(self) -> tuple[str, int] | None: ...  # The node's listen address, or None while it is down.


class _Cluster(Protocol):
    trial: Trial  # The running case. Its referee checks all observed traffic against the specification.

    def doubts(self, wire: Wire | None, /) -> Callable[[], bool]:
        """Return a predicate for whether faults on ``wire`` may have delayed or dropped data since this call."""


class Tap:
    """Proxies the connections from one node (``near``) to another (``far``) and reports their plaintext."""

    def __init__(self, town: _Cluster, near: _Node, far: _Node) -> None:
        self.town, self.near, self.far = town, near, far
        self.wire: Wire | None = None
        """The fault-injecting link in front of this proxy, which may delay or drop data."""
        self._listener: trio.SocketListener | None = None

    def address(self) -> tuple[str, int] | None:
        """Return the proxy address at which to dial ``far``, or None if that node is down."""
        if self.far.target() is None or self._listener is None:
            return None
        host, port = self._listener.socket.getsockname()[:2]
        return host, port

    async def open(self) -> None:
        (self._listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")

    async def serve(self) -> None:
        assert self._listener is not None
        async with trio.open_nursery() as nursery:
            await trio.serve_listeners(self._handle_connection, [self._listener], handler_nursery=nursery)

    async def _handle_connection(self, inbound: trio.SocketStream) -> None:
        target = self.far.target()
        try:
            if target is None:
                return
            outbound = await trio.open_tcp_stream(*target)
            with trio.fail_after(HANDSHAKE_TIMEOUT_S):
                dialer = trio.SSLStream(inbound, _server_context(self.far.identity), server_side=True)
                await dialer.do_handshake()
                alpn = dialer.selected_alpn_protocol() or ""
                context = self.near.identity.context(False, alpn=alpn)
                acceptor = trio.SSLStream(outbound, context, server_hostname="dsdp.internal")
                await acceptor.do_handshake()
        except (*BROKEN, trio.TooSlowError):
            return
        else:
            await self._relay(dialer, acceptor, alpn)
        finally:
            end_of(inbound, reset=True)
            with suppress(UnboundLocalError):
                end_of(outbound, reset=True)

    async def _relay(self, dialer: Stream, acceptor: Stream, alpn: str) -> None:
        link = None
        if alpn == ALPN:
            # Both nodes are under test, and the referee sees all of their links.
            ends = [Party(node.name, judged=True, whole=True) for node in (self.near, self.far)]
            link = self.town.trial.referee.link(f"{self.near.name}->{self.far.name}", *ends)
            link.doubts = self.town.doubts(self.wire)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._forward, link, True, dialer, acceptor, nursery.cancel_scope)
            nursery.start_soon(self._forward, link, False, acceptor, dialer, nursery.cancel_scope)
        if link is not None:
            link.end(self.town.trial.elapsed)

    async def _forward(
        self, link: Link | None, by_dialer: bool, source: Stream, sink: Stream, cancel_scope: trio.CancelScope
    ) -> None:
        """Forward one direction until it ends. A broken connection cancels both directions."""
        try:
            while data := await source.receive_some(CHUNK):
                if link is not None:
                    link.feed(self.town.trial.elapsed, by_dialer, bytes(data))
                await sink.send_all(data)
            with trio.move_on_after(CLOSE_TIMEOUT_S):
                await sink.aclose()
        except trio.BrokenResourceError as error:
            if isinstance(error.__cause__, ssl.SSLEOFError):
                # Half-closed: the other direction may continue.
                with suppress(*BROKEN):
                    await sink.transport_stream.send_eof()
                    return
        except (trio.ClosedResourceError, trio.BusyResourceError, OSError):
            pass
        cancel_scope.cancel()


def _server_context(identity: Identity) -> ssl.SSLContext:
    context = identity.context(True)
    context.set_alpn_protocols([ALPN, ALPN_STATE])
    return context
