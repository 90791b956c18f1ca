"""The test cluster for ``dsdp bench takeover``: a leader, two more voters, and two verifiers that take turns."""

from __future__ import annotations

import json
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio

from dsdproto.registry import Role
from reference_nodes.cli.local import CLIENT
from reference_nodes.cli.network import LOOPBACK
from reference_nodes.cli.processes import Child, Nursery, open_children
from reference_nodes.network.peers import Redial
from reference_nodes.node import Node, NodeConfig, open_node
from reference_nodes.trust import create_identity, init_cluster

VERIFIERS = ("verifier-1", "verifier-2")
LEADER_AND_VOTERS = ("leader", "voter-2", "voter-3")
LOOPBACK_OPTIONS = ("--host", LOOPBACK, "--no-mdns")


@dataclass(slots=True)
class TakeoverCluster:
    """A cluster of real node processes. Between runs it has one verifier."""

    node: Node
    """The client, in this process."""
    children: Nursery
    model: str
    leader: Child
    verifiers: dict[str, Child] = field(default_factory=dict)
    ports: dict[str, int] = field(default_factory=dict)
    """Ports of earlier verifiers. A restarted verifier reuses its port, since its peers redial there."""

    async def join(self) -> Child:
        """Start the absent verifier with an empty KV cache, and wait until the leader has a link to it."""
        name = next(name for name in VERIFIERS if name not in self.verifiers)
        peers = [option for child in self.children.children for option in ("--peer", child.address)]
        port = ("--port", str(self.ports[name])) if name in self.ports else ()
        child = await self.children.start(
            name, "--roles", "verifier", "--model", self.model, *LOOPBACK_OPTIONS, *peers, *port
        )
        await self.children.wait_ready(child)
        self.ports[name] = child.ready["port"]
        self.verifiers[name] = child
        await self.children.wait_linked(self.leader, [child])
        return child

    async def part(self, child: Child) -> None:
        """Kill a verifier if it is still running, and remove it from the cluster."""
        if child.process.poll() is None:
            child.process.kill()
        await child.process.wait()
        self.children.forget(child)
        del self.verifiers[child.name]
        await self.children.wait_unlinked(self.leader, [child])

    async def sessions(self) -> dict[str, dict[str, Any]]:
        """Return the leader's status of each session, by hex id. ``at`` is the name of its verifier."""
        link = next(link for link in self.node.peers.links.values() if link.up and Role.LEADER in _roles(link.peer))
        status = json.loads(await link.ask_status())
        nodes = {each["link"]: each["node"] for each in status["links"]}
        names = {child.node: name for name, child in self.verifiers.items()}
        return {
            each["session"]: each | {"at": names.get(nodes.get(each["verifier"], ""))}
            for each in status["leader"]["sessions"]
        }


def _roles(peer: Any) -> tuple[int, ...]:
    return () if peer is None else peer.roles


@asynccontextmanager
async def open_takeover_cluster(model: str, logs: Path) -> AsyncIterator[TakeoverCluster]:
    """Start all processes but the second verifier, and link them. Raises ChildFailed, ModelError, NodeError."""
    async with AsyncExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dsdp-")))
        authority = await trio.to_thread.run_sync(init_cluster, home / "cluster", "local")
        for name in (*LEADER_AND_VOTERS, *VERIFIERS):
            create_identity(authority, home, name)
        identity = create_identity(authority, home, CLIENT)
        children = await stack.enter_async_context(open_children(home, logs))
        for name in LEADER_AND_VOTERS:
            peers = [option for child in children.children for option in ("--peer", child.address)]
            child = await children.start(
                name, "--roles", "leader" if name == "leader" else "voter", *LOOPBACK_OPTIONS, *peers
            )
            await children.wait_ready(child)
        leader, *voters = children.children
        config = NodeConfig(
            roles=(Role.CLIENT,),
            identity=identity,
            name=CLIENT,
            host=None,
            peers=tuple(child.address for child in children.children),
            redial=Redial(0.05, 0.5),
        )
        node = await stack.enter_async_context(open_node(config))
        await node.wait_for(Role.VOTER, len(LEADER_AND_VOTERS))
        await children.wait_linked(leader, voters)
        cluster = TakeoverCluster(node, children, model, leader)
        await cluster.join()
        yield cluster
