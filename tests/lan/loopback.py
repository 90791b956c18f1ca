"""An unprivileged LAN: machines are processes on loopback, and each connection passes through a proxy.

A proxy cannot drop packets, so it emulates how faults appear through TCP. Data on a cut link stalls until the link is
restored or closed, and lost data arrives one retransmission later. Each pair of machines has a listener on a stable
port, so servers may restart on another.
"""

from __future__ import annotations

import math
import random
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import trio

from tests.lan.lan import Delay, Lan

HOST = "127.0.0.1"
CHUNK_BYTES = 1 << 16
BUFFER_CHUNKS = 64
"""chunks in flight per direction"""
PACKET_BYTES = 1448
"""bytes per packet, for simulating loss"""
RETRANSMISSION_S = 0.2
"""Linux's minimum retransmission timeout, in seconds."""


class _Route:
    """The delay and faults of one direction between two machines."""

    def __init__(self, delay: Delay, rng: random.Random) -> None:
        self._delay = delay
        self._rng = rng
        self.loss = 0.0
        self.lost = 0
        self.open = trio.Event()
        self.open.set()

    def set_open(self, now_open: bool) -> None:
        if now_open:
            self.open.set()
        elif self.open.is_set():
            self.open = trio.Event()

    def seconds(self, size: int) -> float:
        """Draw the delay of a chunk of ``size`` bytes."""
        delay_s = self._delay.seconds + self._rng.uniform(-1, 1) * self._delay.jitter
        lost = self.loss and any(self._rng.random() < self.loss for _ in range(math.ceil(size / PACKET_BYTES)))
        self.lost += bool(lost)
        return delay_s + RETRANSMISSION_S if lost else delay_s

    def busy(self, size: int) -> float:
        """Return the seconds for which ``size`` bytes occupy their connection."""
        return size / self._delay.rate


class LoopbackLan(Lan):
    kind = "loopback"

    def __init__(self, machines: Sequence[str], delay: Delay | None) -> None:
        super().__init__(machines)
        rng = random.Random(1)
        self._routes = {
            (one, other): _Route(delay or Delay(0.0), rng) for one in machines for other in machines if one != other
        }
        self._listeners: dict[tuple[str, str], socket.socket] = {}
        self._ports: dict[tuple[str, str], int] = {}
        self._servers: dict[str, int] = {}
        self._blocked_routes: set[tuple[str, str]] = set()
        self._unplugged: set[str] = set()
        for pair in self._routes:
            listener = self._listeners[pair] = socket.create_server((HOST, 0))
            self._ports[pair] = listener.getsockname()[1]
        self._token: trio.lowlevel.TrioToken
        self._ready = threading.Event()
        self._end: trio.Event

    # ------------------------------------------------------------ processes

    def command(self, machine: str) -> list[str]:
        return []

    def listen(self, machine: str) -> tuple[str, int]:
        return HOST, 0

    def listening(self, machine: str, port: int) -> None:
        self._servers[machine] = port

    def address(self, source: str, target: str) -> str:
        return f"{HOST}:{self._ports[source, target]}"

    # ------------------------------------------------------------ faults

    def cut(self, source: str, target: str) -> None:
        self._blocked_routes.add((source, target))
        self._apply()

    def unplug(self, machine: str) -> None:
        self._unplugged.add(machine)
        self._apply()

    def plug(self, machine: str) -> None:
        self._unplugged.discard(machine)
        self._apply()

    def lose(self, share: float) -> None:
        for route in self._routes.values():
            route.loss, route.lost = share, 0

    def lost(self) -> int:
        return sum(route.lost for route in self._routes.values())

    def heal(self) -> None:
        self._blocked_routes.clear()
        self._unplugged.clear()
        self.lose(0.0)
        self._apply()

    def _apply(self) -> None:
        def change() -> None:
            for pair, route in self._routes.items():
                route.set_open(pair not in self._blocked_routes and not self._unplugged & set(pair))

        self._in_loop(change)

    # ------------------------------------------------------------ the proxy, a Trio loop in a thread of its own

    def _in_loop(self, function: Callable[[], Any]) -> None:
        trio.from_thread.run_sync(function, trio_token=self._token)

    def start(self) -> None:
        threading.Thread(target=trio.run, args=(self._main,), daemon=True).start()
        self._ready.wait()

    def stop(self) -> None:
        self._in_loop(self._end.set)
        self._finished.wait()

    async def _main(self) -> None:
        self._token, self._end, self._finished = trio.lowlevel.current_trio_token(), trio.Event(), threading.Event()
        async with trio.open_nursery() as nursery:
            for pair, listener in self._listeners.items():
                stream = trio.SocketListener(trio.socket.from_stdlib_socket(listener))
                nursery.start_soon(self._accept, stream, pair, nursery)
            self._ready.set()
            await self._end.wait()
            nursery.cancel_scope.cancel()
        self._finished.set()

    async def _accept(self, listener: trio.SocketListener, pair: tuple[str, str], nursery: trio.Nursery) -> None:
        async with listener:
            while True:
                nursery.start_soon(self._connection, await listener.accept(), *pair)

    async def _connection(self, near: trio.SocketStream, source: str, target: str) -> None:
        outbound, inbound = self._routes[source, target], self._routes[target, source]
        async with near:
            # The kernel has already accepted, but a real handshake would stall on a cut link.
            await _wait_open(outbound, inbound)
            try:
                far = await trio.open_tcp_stream(HOST, self._servers.get(target, 0))
            except OSError:
                near.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # send RST, not FIN
                return
            async with far, trio.open_nursery() as nursery:
                nursery.start_soon(_relay, near, far, outbound, nursery.cancel_scope)
                nursery.start_soon(_relay, far, near, inbound, nursery.cancel_scope)


async def _wait_open(*routes: _Route) -> None:
    while not all(route.open.is_set() for route in routes):
        for route in routes:
            await route.open.wait()


async def _relay(source: trio.SocketStream, sink: trio.SocketStream, route: _Route, both: trio.CancelScope) -> None:
    """Relay one direction until EOF. A broken connection also cancels the other direction."""
    send, receive = trio.open_memory_channel[tuple[float, bytes | None]](BUFFER_CHUNKS)

    async def read() -> None:
        last = 0.0
        data: bytes | None = b"?"
        while data:
            try:
                data = await source.receive_some(CHUNK_BYTES)
            except trio.BrokenResourceError:
                data = None
            size = len(data or b"")
            last = max(last, trio.current_time() + route.seconds(size)) + route.busy(size)
            await send.send((last, data))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read)
        async for due, data in receive:
            await trio.sleep_until(due)
            await _wait_open(route)
            try:
                if data:
                    await sink.send_all(data)
                elif data is None:
                    both.cancel()
                else:
                    await sink.send_eof()
                    return
            except trio.BrokenResourceError:
                both.cancel()


@contextmanager
def open_loopback(machines: Sequence[str], delay: Delay | None) -> Iterator[LoopbackLan]:
    lan = LoopbackLan(machines, delay)
    lan.start()
    try:
        yield lan
    finally:
        lan.stop()
