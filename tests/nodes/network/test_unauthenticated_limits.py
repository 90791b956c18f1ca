"""Limits on unauthenticated connections: slots, handshakes and log lines, on a mock clock."""

from __future__ import annotations

import logging
import math
import re
import sys
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dsdproto.errors import NodeError
from reference_nodes.network.gate import FAILURE_LIMIT, GLOBAL_FAILURE_LIMIT, Arrival, Gate

TLS_CLIENT_HELLO = b"\x16\x03\x01\x00\x07\x06dsdp/1"
WEBSOCKET_UPGRADE = (
    b"GET /dsdp/link HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: dsdp.tls.1\r\n"
    b"X-Forwarded-For: 9.9.9.9\r\n\r\n"
)
WEBSOCKET_HELLO_FRAME = b"\x82" + bytes([0x80 | len(TLS_CLIENT_HELLO)]) + bytes(4) + TLS_CLIENT_HELLO


class MockListener:
    """A connection gate with mock handshakes, which succeed only for members."""

    def __init__(self, max_pending: int = 64) -> None:
        self.gate, self.handshakes = Gate(max_pending, logging.getLogger("dsdp.peers")), 0

    async def connect(
        self, host: str, data: bytes = TLS_CLIENT_HELLO, *, member: bool = False, stays: bool = False
    ) -> Any:
        """Connect from ``host`` and send ``data``. With ``stays``, the peer then idles instead of closing."""
        chunks = [chunk for chunk in re.split(rb"(?<=\r\n\r\n)", data) if chunk]  # A frame waits for the upgrade.

        async def receive_some(max_bytes: int | None = None) -> bytes:
            await trio.sleep(math.inf if stays and not chunks else 0)
            return chunks.pop(0) if chunks else b""

        async def noop(*_: Any) -> None:
            pass

        socket = SimpleNamespace(getpeername=lambda: (host, 4000))
        transport = SimpleNamespace(socket=socket, send_all=noop, receive_some=receive_some, aclose=noop)

        async def handshake(arrival: Arrival) -> Arrival:
            self.handshakes += 1
            if not member:
                raise NodeError("it showed no certificate.")
            return arrival

        return await self.gate.receive(transport, handshake)


def run(main: Any) -> None:
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_unauthenticated_handshakes_and_logs_are_rate_limited(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        listener = MockListener()
        for number in range(600):  # four a second
            await listener.connect(
                f"2001:db8::{number:x}", TLS_CLIENT_HELLO if number % 2 else TLS_CLIENT_HELLO + b"more"
            )
            await trio.sleep(0.25)
        assert listener.handshakes == pytest.approx(FAILURE_LIMIT[0] + 150, abs=1)
        assert await listener.connect("2001:db8:1::1", member=True)

    run(main)
    assert len(caplog.records) == 3 and "239 more were refused" in caplog.records[1].getMessage()


def test_global_limit_does_not_block_known_members() -> None:
    async def main() -> None:
        listener = MockListener()
        assert await listener.connect("192.0.2.1", member=True)
        for number in range(GLOBAL_FAILURE_LIMIT[0] + 50):
            await listener.connect(f"10.0.{number // 250}.{number % 250}")
        assert listener.handshakes == 1 + GLOBAL_FAILURE_LIMIT[0]
        assert await listener.connect("192.0.2.1", member=True)
        await trio.sleep(1)
        assert await listener.connect("192.0.2.2", member=True)

    run(main)


def test_silent_peer_holding_all_slots_loses_one() -> None:
    async def main() -> None:
        listener = MockListener(max_pending=4)
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(lambda: listener.connect("198.51.100.7", b"\x16", stays=True))
            await trio.testing.wait_all_tasks_blocked()
            assert await listener.connect("198.51.100.7", member=True) is None
            assert await listener.connect("192.0.2.1", member=True)
        assert listener.handshakes == 1 and not listener.gate._visits

    run(main)


def test_probes_are_not_logged_and_only_a_local_proxy_is_trusted(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        listener = MockListener()
        assert [await listener.connect("10.0.0.1", data) for data in (b"", b"GET /dsdp/alive HTTP/1.1\r\n\r\n")] == [
            None
        ] * 2
        for proxy, seen in (("10.0.0.1", "9.9.9.9"), ("8.8.8.8", "8.8.8.8")):
            assert (
                await listener.connect(proxy, WEBSOCKET_UPGRADE + WEBSOCKET_HELLO_FRAME, member=True)
            ).address == f"ws://{seen}:4000"

    caplog.set_level(logging.INFO)
    run(main)
    assert not caplog.records


@pytest.mark.parametrize(
    ("entry", "host"),
    [("192.0.2.9:51234", "192.0.2.9"), ("[fd00::1]:443", "[fd00::1]"), ("fd00::1:2", "[fd00::1:2]"), ("x", "10.0.0.1")],
)
def test_a_forwarded_address_may_have_a_port(entry: str, host: str) -> None:
    async def main() -> None:
        request = WEBSOCKET_UPGRADE.replace(b"9.9.9.9", entry.encode()) + WEBSOCKET_HELLO_FRAME
        assert (await MockListener().connect("10.0.0.1", request, member=True)).address == f"ws://{host}:4000"

    run(main)


@settings(max_examples=60, deadline=None)
@given(
    st.sampled_from([TLS_CLIENT_HELLO, WEBSOCKET_UPGRADE + WEBSOCKET_HELLO_FRAME]),
    st.integers(0, 260),
    st.binary(max_size=6),
    st.integers(0, 4),
)
@example(WEBSOCKET_UPGRADE, WEBSOCKET_UPGRADE.index(b"dsdp.tls"), b"\xff", 0)
def test_listener_survives_any_first_bytes(good: bytes, at: int, noise: bytes, num_deleted: int) -> None:
    async def main() -> None:
        listener = MockListener()
        caught = []
        listener.gate._log_refusal = lambda *_: caught.append(sys.exception())
        assert await listener.connect("10.0.0.1", good[:at] + noise + good[at + num_deleted :]) is None
        assert all(isinstance(error, NodeError | None) for error in caught), caught

    run(main)
