"""Machines with several interfaces and addresses."""

import socket
import sys
from types import SimpleNamespace

import ifaddr
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock
from zeroconf import DNSCache, DNSText, RecordUpdate

from dsdproto.errors import NodeError
from dsdproto.registry import Role
from reference_nodes.cli.status_command import _ask
from reference_nodes.network.discovery import open_multicast
from reference_nodes.network.happy_eyeballs import ATTEMPT_DELAY_S, first_success
from reference_nodes.network.interfaces import choose_interfaces, list_interfaces, listen_addresses
from reference_nodes.network.mdns_cache import MAX_OVERSIZED_RECORDS, OversizedRecords
from reference_nodes.node import open_node
from tests.support.live_nodes import LiveCluster, in_trio


@settings(deadline=None)
@given(st.lists(st.tuples(st.sampled_from([0, 0.25, 0.5, 30]), st.booleans()), max_size=5))
def test_a_slow_address_delays_the_others_briefly_and_nothing_leaks(attempts):
    connections = set()

    async def attempt(index):
        delay, succeeds = attempts[index]
        await trio.sleep(delay)
        if not succeeds:
            raise NodeError("refused")
        connections.add(index)
        return index

    async def discard(index):
        connections.remove(index)

    clock = MockClock(autojump_threshold=0)
    errors = []
    winner = trio.run(first_success, range(len(attempts)), attempt, errors.append, discard, clock=clock)
    if bounds := [index * ATTEMPT_DELAY_S + delay for index, (delay, succeeds) in enumerate(attempts) if succeeds]:
        assert connections == {winner[1]}
        assert clock.current_time() <= min(bounds)
    else:
        assert winner is None
        assert len(errors) == len(attempts)


def test_every_address_is_used_and_link_local_ones_come_last():
    ips = [ifaddr.IP(each, 16, "eth0") for each in ("169.254.7.7", ("fd00::1", 0, 0), "10.9.0.1", "10.8.0.1")]
    interfaces = list_interfaces([ifaddr.Adapter("eth0", "eth0", ips, 2)], is_up=lambda name: True)
    assert listen_addresses(interfaces) == ("10.9.0.1", "10.8.0.1", "fd00::1", "169.254.7.7")
    assert interfaces[0].multicast_address == "10.9.0.1"


def test_an_address_that_cannot_be_bound_is_skipped(monkeypatch):
    ips = [ifaddr.IP(each, 8, "lo") for each in ("127.0.0.1", ("2001:db8::1", 0, 0))]
    monkeypatch.setattr(ifaddr, "get_adapters", lambda: [ifaddr.Adapter("lo", "lo", ips, 1)])
    assert [each.addresses for each in list_interfaces()] == [("127.0.0.1",)]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares multicast memberships between sockets")
@in_trio
async def test_mdns_receives_only_on_its_interface():
    async with open_multicast(choose_interfaces(["127.0.0.1"])) as multicast:
        (sock,) = [each.sock for each in multicast.zc.engine.readers if each.sock.getsockname()[0] == "0.0.0.0"]
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16) == b"lo\0"


@in_trio
async def test_status_tries_every_address(tmp_path):
    testbed = LiveCluster.create(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with open_node(testbed.config(Role.VOTER)) as node:
            document = await _ask((f"127.0.0.1:{silent.getsockname()[1]}", node.address), testbed.identity())
            assert (document["asked_at"], document["roles"]) == (node.address, ["voter"])


def test_evicted_mdns_records_release_their_text():
    cache = DNSCache()
    limit = OversizedRecords(SimpleNamespace(cache=cache))
    records = [DNSText(f"large{number}.local.", 16, 1, 4500, bytes(8900)) for number in range(200)]
    for record in records:
        limit.async_update_records(None, 0, [RecordUpdate(record, None)])
        cache.async_add_records([record])
        limit.async_update_records_complete()
    assert sum(len(record.text) for record in records) == 8900 * MAX_OVERSIZED_RECORDS
