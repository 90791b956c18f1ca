"""Live nodes that form a commit group."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from dsdproto.registry import Role
from reference_nodes.node import Node, NodeConfig, open_node
from tests.support.live_nodes import BackgroundNode, LiveCluster

ROLES = (Role.LEADER, Role.VERIFIER, Role.VOTER)
HEARTBEAT_MS = 5000
"""A long heartbeat interval, so that a busy machine does not look like a dead peer."""


@dataclass
class QuorumCluster:
    """Nodes that lead, verify and vote, and a client of all of them."""

    testbed: LiveCluster
    client: Node
    members: list[BackgroundNode]
    configs: list[NodeConfig]

    @property
    def nodes(self) -> list[Node]:
        return [member.node for member in self.members]

    async def wait_until_linked(self) -> None:
        for node in self.nodes:
            await node.wait_for(Role.VOTER, len(self.members) - 1)
        await self.client.wait_for(Role.VOTER, len(self.members))


@asynccontextmanager
async def open_quorum_cluster(tmp_path: Path, voters: int = 3, **more: object) -> AsyncIterator[QuorumCluster]:
    """Start ``voters`` nodes and a client, and yield the cluster once all are linked."""
    testbed = LiveCluster.create(tmp_path)
    configs: list[NodeConfig] = []
    members: list[BackgroundNode] = []
    async with AsyncExitStack() as stack:
        nursery = await stack.enter_async_context(trio.open_nursery())
        stack.callback(nursery.cancel_scope.cancel)
        for _ in range(voters):
            peers = tuple(str(member.node.address) for member in members)
            configs.append(testbed.config(*ROLES, peers=peers, heartbeat_ms=HEARTBEAT_MS, **more))
            members.append(await BackgroundNode.start(nursery, configs[-1]))
        peers = tuple(str(member.node.address) for member in members)
        config = testbed.config(Role.CLIENT, host=None, peers=peers, heartbeat_ms=HEARTBEAT_MS)
        client = await stack.enter_async_context(open_node(config))
        cluster = QuorumCluster(testbed, client, members, configs)
        await cluster.wait_until_linked()
        yield cluster
