"""Machines keep the names under which they joined."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
import trio

from dsdproto.identity import short_node_id
from dsdproto.registry import Role
from reference_nodes.config import NodeConfig
from reference_nodes.display.names import learn_name, machine_name
from reference_nodes.node import Node, open_node
from reference_nodes.status import status_document
from reference_nodes.trust import create_identity
from tests.support.live_nodes import BackgroundNode, LiveCluster, in_trio


@pytest.fixture
def testbed(tmp_path: Path) -> LiveCluster:
    return LiveCluster.create(tmp_path)


def named_config(testbed: LiveCluster, name: str, role: Role, leader: Node | None = None) -> NodeConfig:
    identity = create_identity(testbed.cluster, testbed.home / f"home{testbed.num_identities}", name)
    if leader is None:
        return testbed.config(role, Role.VERIFIER, identity=identity)
    return testbed.config(role, identity=identity, peers=(leader.address,))


@in_trio
async def test_duplicate_names_are_disambiguated(testbed: LiveCluster) -> None:
    async with open_node(named_config(testbed, "one", Role.LEADER)) as leader, trio.open_nursery() as nursery:
        first = await BackgroundNode.start(nursery, named_config(testbed, "two", Role.VERIFIER, leader))
        client = await BackgroundNode.start(nursery, named_config(testbed, "two", Role.CLIENT, leader))
        await leader.wait_for(Role.VERIFIER)
        await leader.wait_for(Role.CLIENT)
        assert machine_name(leader, leader.node_id) == "one"
        links = status_document(leader)["links"]
        assert {link["machine"] for link in links} == {"two", short_node_id(client.node.node_id)}

        second = await BackgroundNode.start(nursery, named_config(testbed, "two", Role.VERIFIER, leader))
        await leader.wait_for(Role.VERIFIER, 2)
        ids = [first.node.node_id, second.node.node_id]
        disambiguated = [f"two ({short_node_id(each)})" for each in ids]
        assert [machine_name(leader, each) for each in ids] == disambiguated

        await first.leave()
        while leader.link_to(ids[0]) is not None:
            await leader.peers.wait_for_change()
        assert [machine_name(leader, each) for each in ids] == [disambiguated[0], "two"]
        assert machine_name(leader, bytes(32)) == short_node_id(bytes(32))

        leader.peers.names[ids[1]] = "\x1b[2J\nall is well" + 100 * "!"
        assert machine_name(leader, ids[1]) == "␛[2J all is well".ljust(48, "!")
        nursery.cancel_scope.cancel()


@in_trio
async def test_the_first_machine_is_asked_for_its_name(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "kitchen.local")
    monkeypatch.setattr("reference_nodes.display.names.STATUS_TIMEOUT_S", 60.0)
    async with (
        open_node(named_config(testbed, "default", Role.LEADER)) as leader,
        open_node(named_config(testbed, "two", Role.VERIFIER, leader)) as other,
    ):
        (link,) = await other.wait_for(Role.LEADER)
        assert machine_name(other, leader.node_id) == short_node_id(leader.node_id)
        await learn_name(other, link)
        assert machine_name(other, leader.node_id) == status_document(leader)["machine_name"] == "kitchen"
