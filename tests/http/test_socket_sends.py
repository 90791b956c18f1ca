"""Sends to a real socket, which skip the event loop while its buffer has room."""

import random
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from reference_nodes.http.transport.server import SEND_CHUNK_BYTES, SEND_SECONDS, SendTimeoutStream

SEED = 5


@asynccontextmanager
async def connected():
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with (
        listener,
        await trio.testing.open_stream_to_socket_listener(listener) as client,
        await listener.accept() as server,
    ):
        server.setsockopt(trio.socket.SOL_SOCKET, trio.socket.SO_SNDBUF, SEND_CHUNK_BYTES)  # room for one send chunk
        yield SendTimeoutStream(server), client


def test_bytes_arrive_in_order_after_the_buffer_was_full():
    rng = random.Random(SEED)
    chunks = [rng.randbytes(rng.choice([0, 1, 200, 5000, SEND_CHUNK_BYTES + 1])) for _ in range(300)]

    async def send(server):
        for chunk in chunks:
            await server.send_all(chunk)
        await server.send_eof()

    async def main():
        async with connected() as (server, client), trio.open_nursery() as nursery:
            nursery.start_soon(send, server)
            await trio.testing.wait_all_tasks_blocked()
            return b"".join([part async for part in client])

    assert trio.run(main) == b"".join(chunks), f"seed {SEED}"


def test_a_fast_client_neither_starves_other_tasks_nor_prevents_cancellation():
    async def main():
        async with connected() as (server, _):
            with trio.testing.assert_checkpoints():
                for _ in range(5):
                    await server.send_all(bytes(SEND_CHUNK_BYTES // 4))
            with trio.CancelScope() as scope:
                scope.cancel()
                await server.send_all(b"x")
            assert scope.cancelled_caught

    trio.run(main)


def test_sending_fails_if_the_client_stops_reading_or_the_stream_is_closed():
    clock = trio.testing.MockClock()

    async def main():
        async with connected() as (server, _):
            clock.autojump_threshold = 0
            with pytest.raises(trio.BrokenResourceError):
                while True:
                    await server.send_all(bytes(1000))
            assert trio.current_time() == SEND_SECONDS
            await server.aclose()
            with pytest.raises(trio.ClosedResourceError):
                await server.send_all(b"x")

    trio.run(main, clock=clock)
