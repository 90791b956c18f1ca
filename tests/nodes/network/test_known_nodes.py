"""Discovery without multicast: `dsdp up` nodes exchange addresses, and commands use their node's known peers."""

from __future__ import annotations

import argparse
import errno
import json
import logging
import shutil
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from dsdproto.identity import JoinToken, node_id_text
from dsdproto.registry import Role
from dsdproto.wire.messages import Addresses, Neighbour, PeerReport
from reference_nodes.addresses import peer_address
from reference_nodes.cli import known_nodes, status_command
from reference_nodes.cli.diagnose import Severity, diagnose
from reference_nodes.cli.known_nodes import probe_addresses
from reference_nodes.cli.up_tokens import issue_join_tokens
from reference_nodes.config import asking_config
from reference_nodes.control import join_tokens
from reference_nodes.control.addresses import MAX_ADDRESSES, MAX_NODES, _AddressBook, listens, maintain_addresses
from reference_nodes.control.membership import Membership
from reference_nodes.control.saved_state import load_state, save_state
from reference_nodes.http.webui.join_tokens import reachable
from reference_nodes.joining.join import join
from reference_nodes.network.known_addresses import (
    KnownAddresses,
    load_known,
    local_addresses_and_interfaces,
    save_known,
)
from reference_nodes.node import Node, NodeConfig, open_node
from reference_nodes.trust import create_identity, init_cluster
from tests.support.live_nodes import LiveCluster, in_trio
from tests.support.waiting import until

RELEASED = Path(__file__).parents[2] / "released"


@pytest.fixture
def silent_address() -> Iterator[str]:
    """An address that accepts connections but never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.getsockname()[1]}"


@asynccontextmanager
async def open_node_with_address_exchange(config: NodeConfig) -> AsyncIterator[Node]:
    assert config.identity is not None
    async with open_node(config) as node:
        node.nursery.start_soon(maintain_addresses, node, config.identity.directory, config.peers, ())
        yield node


@asynccontextmanager
async def probe_until_reply(*values: Any) -> AsyncIterator[object]:
    """Make `dsdp doctor` wait for a node's reply, however busy this machine is."""
    async with probe_addresses(*values) as found:
        await until(lambda: found)
        yield found


def saved_addresses(node: Node) -> KnownAddresses:
    assert node.identity is not None
    return load_known(node.identity.directory)


@in_trio
async def test_three_nodes_meet_and_two_of_them_meet_again_without_the_first(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(
            open_node_with_address_exchange(testbed.config(Role.LEADER, Role.VOTER))
        )
        second = await stack.enter_async_context(
            open_node_with_address_exchange(testbed.config(Role.VOTER, peers=(first.address,)))
        )
        await until(lambda: saved_addresses(first).nodes)
        third = await stack.enter_async_context(
            open_node_with_address_exchange(testbed.config(Role.VOTER, peers=(first.address,)))
        )
        await until(lambda: all(len(saved_addresses(node).nodes) == 2 for node in (first, second, third)))
        assert saved_addresses(third).nodes == {node_id_text(node.node_id): (node.address,) for node in (first, second)}
        # It also saves its listen address and its --peer values.
        assert (saved_addresses(third).own, saved_addresses(third).named) == ((third.address,), (first.address,))
        assert third.identity is not None
        # Pretend that it joined through the second node.
        save_known(third.identity.directory, replace(saved_addresses(third), reached=(str(second.address),)))
        before = replace(third.config, port=third.port or 0, peers=())
    # The second one comes back at another address.
    async with (
        open_node_with_address_exchange(before) as third,
        open_node_with_address_exchange(replace(second.config, peers=())) as second,
    ):
        await until(lambda: saved_addresses(third).reached == (second.address,))
        assert saved_addresses(third).nodes[node_id_text(second.node_id)] == (second.address,)
        assert saved_addresses(third).named == () and third.peers.dialing() == [], "the address is already known"
        third.peers.barred = SimpleNamespace(refusal=lambda node: "revoked" * (node == first.node_id))
        await third.peers.tell_change()
        await until(lambda: len(saved_addresses(third).nodes) == 1)


@in_trio
async def test_commands_use_saved_addresses(
    tmp_path: Path, silent_address: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    testbed = LiveCluster.create(tmp_path / "there")
    own, client = (create_identity(testbed.cluster, tmp_path, name) for name in ("default", "client"))
    async with open_node(testbed.config(Role.LEADER, hosts=("127.0.0.2",))) as leader:
        twice = (str(leader.address), f"127.0.0.2:{leader.port}")
        save_known(own.directory, KnownAddresses(own=(silent_address,), named=("no..name:1",), nodes={"leader": twice}))
        config, _ = await asking_config(client, (), (), False)
        async with open_node(config) as client_node:
            assert await client_node.leader_link(None, 60) == 1
            await until(lambda: len(client_node.peers.dialing()) == 2)
            assert list(client_node.peers.links) == [1], "the other address of the same node does not end its link"
        assert (await asking_config(client, ("a:1",), (), False))[0].known == ()

        monkeypatch.setattr(status_command, "LISTEN_SECONDS", 1e6)  # waiting for the silent address would hang
        found = await status_command.nodes_found(argparse.Namespace(peer=[], no_mdns=True), client)
        assert [each["node"] for each in found] == [node_id_text(leader.node_id)]

        monkeypatch.setattr("reference_nodes.cli.diagnose.probe_addresses", probe_until_reply)
        findings = await diagnose(tmp_path, "default", interfaces=["127.0.0.1"], seconds=0)
        about_peers = [each for each in findings if "multicast" not in each.code]
        assert [each.code for each in about_peers[-2:]] == ["peers-by-address", "peer-reachable"]
        assert {each.severity for each in about_peers} == {Severity.OK, Severity.INFO}
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.parametrize(
    ("more", "browse_s"),
    [({}, known_nodes.MIN_BROWSE_S), ({"dialing": [{"peer": "b:1"}]}, 2), ({"links": [{"node": "b"}]}, 2)],
    ids=["complete", "dialing", "silent-peer"],
)
def test_browsing_ends_early_only_if_no_peer_is_missing(more, browse_s, monkeypatch):
    async def ask_status(address, identity, seconds):
        return {"node": "a", **more}

    async def announced(browsing):
        with browsing:
            await trio.sleep_forever()
        return [{"node": "c", "asked_at": "c:1"}]

    async def main():
        found = await known_nodes.with_known(None, announced, 2)
        return [each["node"] for each in found], trio.current_time()

    monkeypatch.setattr(known_nodes, "ask_status", ask_status)
    monkeypatch.setattr(known_nodes, "local_addresses_and_interfaces", lambda identity: (["a:1"], ()))
    assert trio.run(main, clock=MockClock(autojump_threshold=0)) == (["a", "c"], pytest.approx(browse_s))


def test_released_address_file_loads_and_is_kept(tmp_path: Path) -> None:
    testbed = LiveCluster.create(tmp_path)
    own, stranger = testbed.identity(), create_identity(init_cluster(tmp_path / "other", "other"), tmp_path, "stranger")
    save_known(stranger.directory, KnownAddresses(named=("192.0.2.9:1",)))
    shutil.copy(RELEASED / "up-0.3.0.json", own.directory / "up.json")
    state = load_state(own.directory)
    assert local_addresses_and_interfaces(own) == (state.peers, ())
    save_known(own.directory, replace(load_known(own.directory), own=("192.0.2.2:7171",), interfaces=("wg0",)))
    assert load_state(own.directory) == state
    save_state(own.directory, state)
    assert local_addresses_and_interfaces(own) == (("192.0.2.2:7171", *state.peers), ("wg0",))


def test_peer_listen_addresses() -> None:
    assert listens("192.0.2.1:50000", False, "10.0.0.1:7171", True) == ("192.0.2.1:7171", "10.0.0.1:7171")
    assert listens("192.0.2.1:50000", False, "10.0.0.1:7171", False) == ("192.0.2.1:7171",)
    assert listens("2001:db8::1:7300", True, "127.0.0.1:7171", True) == ("[2001:db8::1]:7300",)
    assert listens("192.0.2.1:50000", False, "", True) == ()


def dialed_after(directory: Path, *lists: list[str]) -> list[tuple[str, int]]:
    """Return the addresses that a node dials after each peer reports one list of neighbors."""
    reports = {
        Mock(peer_id=bytes([number]) * 32, address="192.0.2.1:50000", dialer=False): PeerReport(
            addresses=Addresses(neighbours=tuple(Neighbour(node_id=b"n" * 32, address=each) for each in addresses))
        )
        for number, addresses in enumerate(lists, 1)
    }
    node = Mock(node_id=bytes(32), presence=None, links_to=reports.keys, reports=Mock(of=reports.get))
    node.peers.encoders.by_node = {}
    _AddressBook(node, directory, KnownAddresses()).update()
    return list(node.peers.dial_known.call_args.args[0])


def test_only_addresses_of_single_remote_hosts_are_dialed(tmp_path: Path) -> None:
    reported = ["192.0.2.2:7171", "127.0.0.1:7171", "example.org:80", "0.0.0.0:1", "224.0.0.1:1", "x"]
    assert dialed_after(tmp_path, reported) == [("192.0.2.2", 7171)]


KEYS = st.sampled_from(
    ["links", "node", "listens", "address", "dialed", "network", "nodes", "own", "peers", "encoders", "day", "targets"]
)
LEAVES = st.none() | st.integers() | st.text("1.:[]%a", max_size=8) | st.just("192.0.2.1:1")
VALUES = st.recursive(LEAVES, lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=3))


@pytest.mark.slow
@settings(max_examples=200, deadline=None, derandomize=True)
@given(document=st.dictionaries(KEYS, VALUES, max_size=3))
@example(document={"peers": ["a:" + "1" * 5000]})
def test_any_document_gives_addresses_or_none(
    tmp_path_factory: pytest.TempPathFactory, document: dict[str, Any]
) -> None:
    folder = tmp_path_factory.getbasetemp()
    (folder / "up.json").write_text(json.dumps(document))
    known = load_known(folder)
    found = [listens("192.0.2.1:1", False, str(document.get("address")), True)]
    assert all(peer_address(each) for some in (*found, known.own, known.reached) for each in some)


@in_trio
async def test_a_new_address_gives_a_new_token(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    testbed, outputs = LiveCluster.create(tmp_path), []
    monkeypatch.setattr(join_tokens, "LOOK_EVERY", 0.001)
    monkeypatch.setattr(join_tokens, "is_loopback", "127.0.0.1".__eq__)
    presence = SimpleNamespace(hosts=("127.0.0.2", "127.0.0.1"), port=-1)  # the join service then binds port 0

    async def token() -> JoinToken:
        await until(lambda: outputs.append(capsys.readouterr().out) or outputs[-1].count("dsdp-join-"))
        return JoinToken.parse(outputs[-1].partition("dsdp up ")[2].split()[0])

    async with trio.open_nursery() as nursery:
        place = Membership(testbed.identity(), testbed.cluster, "known")
        node = SimpleNamespace(config=SimpleNamespace(advertised=()), presence=presence)
        args = argparse.Namespace(name="default", json=False)
        nursery.start_soon(issue_join_tokens, place, args, node, "http://the-page")
        first = await token()
        presence.hosts = ("127.0.0.1",)
        await join(first, tmp_path / "two")  # a machine without an address keeps its token
        await token()
        assert outputs[-1].endswith("web UI        http://the-page\n")
        presence.hosts = ("127.0.0.3", "127.0.0.1")
        moved = await token()
        assert "address changed" in outputs[-1]
        assert [address.partition(":")[0] for address in moved.addresses] == ["127.0.0.3"]
        await join(moved, tmp_path / "three")
        nursery.cancel_scope.cancel()
    assert reachable(NodeConfig(host="192.0.2.1", follow=("127.0.0.3",))) == ["127.0.0.3"], "also for the web UI"


def test_an_address_that_has_gone_gives_no_traceback(caplog: pytest.LogCaptureFixture) -> None:
    for fault in (OSError(errno.ENETUNREACH, "gone"), OSError(errno.EPERM, "a firewall"), KeyError("a bug")):
        logging.getLogger("zeroconf").warning("Error with socket: %s", fault, exc_info=fault)
    assert [bool(record.exc_info) for record in caplog.records] == [False, True]


def test_one_peer_cannot_crowd_out_the_addresses_that_others_report(tmp_path) -> None:
    dialed = dialed_after(tmp_path, [f"192.0.2.2:{n + 1}" for n in range(64)], ["192.0.2.3:1"])
    assert ("192.0.2.3", 1) in dialed and len(dialed) == MAX_NODES * MAX_ADDRESSES
