"""Sockets for the web application. Nobody who is slow holds up anybody else.

Connections are served here on h11, not by a ready ASGI server: hypercorn, which runs under Trio, waits for ever for a
client that takes nothing, and shields that wait from being cancelled.
"""

from __future__ import annotations

import logging

import trio
from starlette.types import ASGIApp

from reference_nodes.config import ConfigError
from reference_nodes.http.connection import Connection
from reference_nodes.network.accepting import accept_all

log = logging.getLogger("dsdp.http")

MAX_CONNECTIONS = 512
SEND_SECONDS = 30.0
"""Within which a client has to take the next piece of what it is sent."""
PIECE = 1 << 14
"""Bytes that are sent at once."""
IDLE_SECONDS = 75.0
"""After which a connection without a whole request is closed."""
FULL = b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class Patient:
    """A stream whose other end must go on taking what it is sent."""

    def __init__(self, stream: trio.abc.HalfCloseableStream) -> None:
        self._stream = stream

    async def send_all(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            with trio.move_on_after(SEND_SECONDS) as scope:
                await self._stream.send_all(rest[:PIECE])
            if scope.cancelled_caught:
                raise trio.BrokenResourceError(f"the client took nothing for {SEND_SECONDS:g} s")
            rest = rest[PIECE:]

    async def receive_some(self, most: int) -> bytes | bytearray:
        return await self._stream.receive_some(most)

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        await self._stream.aclose()


async def open_listeners(host: str, port: int) -> list[trio.SocketListener]:
    """Raises :class:`ConfigError` where one cannot listen there."""
    try:
        listeners = await trio.open_tcp_listeners(port, host=host)
    except (OSError, UnicodeError) as error:  # the second: a name that cannot exist
        raise ConfigError(
            f"cannot serve HTTP at {host} port {port}: {getattr(error, 'strerror', '') or error}.",
            "Name another address with --http [HOST:]PORT; port 0 takes any free one.",
        ) from error
    # A name may have several addresses. With any free port, each would get one of its own.
    for extra in listeners[1:] if port == 0 else ():
        await extra.aclose()
    return listeners[:1] if port == 0 else listeners


class Connections:
    """Serves each connection that it is called with, and closes it. ``begun``: what was read of it already."""

    def __init__(self, app: ASGIApp) -> None:
        self._app, self._open = app, 0

    async def __call__(self, stream: trio.SocketStream, begun: bytes = b"") -> None:
        if self._open >= MAX_CONNECTIONS:
            async with stream:
                with trio.move_on_after(1.0):
                    await stream.send_all(FULL)
            return
        self._open += 1
        try:
            await Connection(self._app, Patient(stream), IDLE_SECONDS, begun).run()
        except Exception:
            log.exception("a connection ended by a bug")
        finally:
            self._open -= 1
            await trio.aclose_forcefully(stream)


async def serve_app(app: ASGIApp, listeners: list[trio.SocketListener]) -> None:
    """Serve until cancelled; then all connections end at once."""
    async with trio.open_nursery() as nursery:
        await accept_all(listeners, Connections(app), nursery)
