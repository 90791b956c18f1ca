"""Where a node listens and is announced, while the machine's addresses change."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.effects import DownCause
from reference_nodes.network import tls
from reference_nodes.network.connect_errors import Unresolved
from reference_nodes.network.discovery import Event, Found, Lost, PeerAddress
from reference_nodes.network.interfaces import Interface, InterfaceError, present_interfaces
from reference_nodes.network.presence import DiscoveredNodes, ListenAddresses, Presence
from reference_nodes.network.txt import Description

DESCRIPTION = Description(bytes(32), bytes(8), bytes(16), (2,))
WIRED = Interface("eth0", 2, ("10.0.0.5",), ())
WIRELESS = Interface("wlan0", 3, ("192.168.1.9",), ("fe80::1%wlan0",))


class Peers:
    """A stub with the parts of `Peers` that `Presence` uses."""

    def __init__(self) -> None:
        self.own: frozenset[tuple[str, int]] = frozenset()
        self.events: list[Event] = []
        self.dropped: list[DownCause] = []

    async def serve(self, listener: trio.SocketListener) -> None:
        async with listener:
            while True:
                await (await listener.accept()).aclose()

    def discovered(self, event: Event) -> None:
        self.events.append(event)

    def drop_all(self, reason: str, cause: DownCause) -> None:
        self.dropped.append(cause)


def test_each_address_is_announced_on_its_own_link_only() -> None:
    both = ListenAddresses(("10.0.0.5", "192.168.1.9", "127.0.0.1"), (WIRED, WIRELESS))
    assert both.announced(WIRED) == ("10.0.0.5",) and both.announced(WIRELESS) == ("192.168.1.9",)
    assert ListenAddresses(("10.0.0.5",), (WIRED, WIRELESS)).announced(WIRELESS) == ()
    assert ListenAddresses(("0.0.0.0",), (WIRELESS,)).announced(WIRELESS) == ("192.168.1.9",)


@pytest.mark.skipif(sys.platform == "darwin", reason="only 127.0.0.1 is there")
def test_the_node_listens_where_the_machine_is_now(caplog: pytest.LogCaptureFixture) -> None:
    addresses = ["127.0.0.2"]
    peers = Peers()

    async def answers(host: str, port: int) -> bool:
        try:
            await (await trio.open_tcp_stream(host, port)).aclose()
        except OSError:
            return False
        return True

    async def main() -> None:
        node = Presence(peers, lambda: ListenAddresses(tuple(addresses), ()), DESCRIPTION, "node")  # type: ignore[arg-type]
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.2")
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run, listeners)
            port = node.port
            assert port is not None and await answers("127.0.0.2", port)
            addresses[:] = ["127.0.0.3", "127.0.0.4"]
            await node._poll(0.0)
            await trio.testing.wait_all_tasks_blocked()
            assert node.hosts == ("127.0.0.3", "127.0.0.4") and node.port == port
            assert [await answers(f"127.0.0.{n}", port) for n in (2, 3, 4)] == [False, True, True]
            assert peers.own == {("127.0.0.3", port), ("127.0.0.4", port)}
            addresses.clear()
            await node._poll(0.0)
            assert node.hosts == () and not peers.dropped
            await node._poll(3600.0)
            assert peers.dropped == [DownCause.TIMED_OUT]
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert "127.0.0.2 is gone, 127.0.0.3 is new" in caplog.text


def test_discovery_during_startup_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replies to the first mDNS query may arrive before startup has finished."""
    early = Found(PeerAddress("other", DESCRIPTION, ("10.0.0.6",), 7171))

    @asynccontextmanager
    async def multicast(*_: Any, **__: Any) -> AsyncIterator[None]:
        yield

    @asynccontextmanager
    async def browse(*_: Any, **__: Any) -> AsyncIterator[AsyncIterator[Event]]:
        async def events() -> AsyncIterator[Event]:
            yield early
            await trio.sleep_forever()

        yield events()

    monkeypatch.setattr("reference_nodes.network.presence.open_multicast", multicast)
    monkeypatch.setattr("reference_nodes.network.presence.browse", browse)

    async def main() -> None:
        peers = Peers()
        node = Presence(peers, lambda: ListenAddresses((), (WIRED,)), DESCRIPTION, "node")  # type: ignore[arg-type]
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run, [])
            await trio.testing.wait_all_tasks_blocked()
            assert [type(event) for event in peers.events] == [Found]
            nursery.cancel_scope.cancel()

    trio.run(main)


def test_errors_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    def read_addresses() -> ListenAddresses:
        if reads:
            raise InterfaceError("no interface has the name 'wlan9'.")
        reads.append(True)
        return ListenAddresses((), ())

    reads: list[Any] = []

    async def main() -> None:
        node = Presence(Peers(), read_addresses, DESCRIPTION, "node")  # type: ignore[arg-type]
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run, [])
            for _ in range(3):
                await node._poll(0.0)
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert caplog.text.count("wlan9") == 1


def test_the_node_keeps_its_addresses_while_they_cannot_be_read(caplog: pytest.LogCaptureFixture) -> None:
    """Listing addresses needs a file descriptor."""

    def read_addresses() -> ListenAddresses:
        if reads:
            raise OSError(24, "Too many open files")
        reads.append(True)
        return ListenAddresses(("127.0.0.1",), ())

    reads: list[Any] = []

    async def main() -> None:
        node = Presence(Peers(), read_addresses, DESCRIPTION, "node")  # type: ignore[arg-type]
        async with trio.open_nursery() as nursery:
            await nursery.start(node.run, await trio.open_tcp_listeners(0, host="127.0.0.1"))
            await node._poll(0.0)
            assert node.hosts == ("127.0.0.1",)
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert "cannot be read" in caplog.text and "is gone" not in caplog.text


moves = st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 2), st.sampled_from(["found", "lost", "forget"])))


@given(moves)
def test_discoveries_are_merged_across_interfaces(steps: list[tuple[str, int, str]]) -> None:
    events: list[Event] = []
    discovered, truth = DiscoveredNodes(events.append), {}
    for interface, number, action in steps:
        peer = PeerAddress(f"node{number}", DESCRIPTION, (f"10.{ord(interface)}.0.{number}",), 7171)
        if action == "found":
            discovered.take(interface, Found(peer))
            truth[(interface, number)] = peer.addresses[0]
        elif action == "lost":
            discovered.take(interface, Lost(peer))
            truth.pop((interface, number), None)
        else:
            discovered.forget(interface)
            truth = {key: address for key, address in truth.items() if key[0] != interface}
    known: dict[str, set[str]] = {}
    for event in events:
        if isinstance(event, Found):
            known[event.peer.service] = set(event.peer.addresses)
        else:
            assert isinstance(event, Lost) and event.peer.service in known, "a peer was lost before it was found"
            del known[event.peer.service]
    expected: dict[str, set[str]] = {}
    for (_, number), address in truth.items():
        expected.setdefault(f"node{number}", set()).add(address)
    assert known == expected


def test_interfaces_that_are_away_are_left_out() -> None:
    assert present_interfaces(["eth0", "wlan9"], [WIRED, WIRELESS]) == [WIRED]
    assert present_interfaces(["10.0.0.6"], [WIRED]) == []


@pytest.mark.parametrize("host", ["192.168.1..5", "a" * 70 + ".example", "a\0b", ".example"])
def test_invalid_host_names_fail_to_resolve(host: str) -> None:
    async def main() -> None:
        with pytest.raises(Unresolved, match="no such host name"):
            await tls._dial(host, 7171, host, tls.join_client_context(), "x", 4.0)

    trio.run(main)
