"""The cluster for ``dsdp bench elastic``: a leader, and verifiers that are scaled like Kubernetes pods."""

from __future__ import annotations

import itertools
import math
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path

import trio
from prometheus_client.parser import text_string_to_metric_families

from dsdplab.bench._private_dns import ZONE, Dns, open_dns
from dsdpmodels.http_client import HttpClient
from dsdproto.registry import Role
from reference_nodes.cli.processes import Child, ChildFailed, Nursery, open_children
from reference_nodes.node import Node, NodeConfig, open_node
from reference_nodes.paths import CLIENT_NAME
from reference_nodes.trust import load_identity

# The run has its own network namespace, so these ports are free.
PORT, HTTP = 7171, 7180
LEADER = f"127.0.0.1:{PORT}"
VERIFIERS = f"verifiers.{ZONE}"
NETWORK = ("--port", str(PORT), "--no-mdns", "--peer", f"dns:{VERIFIERS}:{PORT}")
"""Verifiers resolve the name too: a draining verifier that knows of no other does not wait to hand off sessions."""
MAX_VERIFIERS = 16
"""Maximum number of concurrent verifiers."""
JOIN_TIMEOUT_S = 40.0
"""Seconds for a verifier to become ready. A stuck one fails the run and shows its log, so it cannot go unnoticed."""
POLL_INTERVAL_S, SCALE_DOWN_DELAY_S = 2.0, 10.0
"""Seconds between autoscaler polls, and seconds that demand must stay lower before scaling down. The Kubernetes
defaults are 15 and 300."""


@dataclass(slots=True, eq=False)
class Fleet:
    """The leader, its verifiers and their autoscaler. Created by :func:`open_fleet`."""

    model: str
    folder: Path
    children: Nursery
    dns: Dns
    leader: Child
    tasks: trio.Nursery
    replicas: list[Child] = field(default_factory=list)
    """Verifiers that were started and have not been told to stop, oldest first."""
    ready: dict[Child, str] = field(default_factory=dict)
    """Addresses of the verifiers that are serving or draining."""
    needed: float = 0.0
    """The number of verifiers needed, as last reported by the leader."""
    startups: list[float] = field(default_factory=list)
    """Seconds from the start of each verifier until the leader had a link to it."""
    drains: list[float] = field(default_factory=list)
    """Seconds from each SIGTERM until the process exited."""
    _numbers: itertools.count[int] = field(default_factory=lambda: itertools.count(1))

    async def autoscale(self) -> None:
        """Scale forever, like a HorizontalPodAutoscaler with an external metric and a target average value of 1."""
        history: list[tuple[float, int]] = []
        while True:
            self.needed = await trio.to_thread.run_sync(_gauge, "dsdp_verifiers_needed")
            now = trio.current_time()
            history = [(at, count) for at, count in history if at > now - SCALE_DOWN_DELAY_S] + [
                (now, math.ceil(self.needed))
            ]
            wanted = min(max(count for _, count in history), MAX_VERIFIERS)
            while len(self.replicas) < wanted:
                await self._start()
            while len(self.replicas) > wanted:
                self.tasks.start_soon(self._drain, self.replicas.pop())
            await trio.sleep(POLL_INTERVAL_S)

    async def _start(self) -> None:
        """Start a verifier with an empty data directory and its own address. It inherits the join token."""
        number = next(self._numbers)
        name, address = f"verifier-{number}", f"127.1.{number // 250}.{number % 250 + 1}"
        options = ("--home", str(self.folder / name), "--roles", "verifier", "--model", self.model, "--host", address)
        self.replicas.append(await self.children.start(name, *options, *NETWORK))
        self.tasks.start_soon(self._watch, self.replicas[-1], address)

    async def _watch(self, child: Child, address: str) -> None:
        """List the verifier in DNS from ready until exit. Raises ChildFailed if it exits unexpectedly."""
        began = trio.current_time()
        try:
            await self.children.wait_ready(child, seconds=JOIN_TIMEOUT_S)
        except ChildFailed:
            if child in self.replicas:
                raise
            return
        self.ready[child] = address
        self.dns.publish(VERIFIERS, self.ready.values())
        while child.node not in self.leader.links and not child.ended:
            await trio.sleep(0.1)
        if not child.ended:
            self.startups.append(trio.current_time() - began)
        await child.process.wait()
        del self.ready[child]
        self.dns.publish(VERIFIERS, self.ready.values())
        if child in self.replicas:
            raise child.fault("exited unexpectedly during the benchmark")

    async def _drain(self, child: Child) -> None:
        began = trio.current_time()
        child.process.terminate()
        await child.process.wait()
        self.drains.append(trio.current_time() - began)

    @property
    def linked(self) -> int:
        """Number of verifiers that the leader has a link to."""
        return sum("verifier" in link["roles"] for link in self.leader.links.values())


def _gauge(name: str) -> float:
    with closing(HttpClient(f"http://127.0.0.1:{HTTP}", 30)) as client:
        families = text_string_to_metric_families(client.fetch("/metrics").decode())
    return float(next(family.samples[0].value for family in families if family.name == name))


async def _dsdp(home: Path, *words: str) -> str:
    """Run a `dsdp` command and return its stdout. Raises ChildFailed."""
    command = [sys.executable, "-m", "reference_nodes.cli.main", *words, "--home", str(home)]
    done = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    if done.returncode:
        raise ChildFailed(f"`dsdp {words[0]}` failed: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout.decode().strip()


@asynccontextmanager
async def open_fleet(model: str, folder: Path, logs: Path) -> AsyncIterator[tuple[Fleet, Node]]:
    """Start a leader, the autoscaler and a client, and yield once the first verifier is linked.

    Must run inside the benchmark's namespaces. All processes stop when the block exits. Raises ChildFailed.
    """
    home = folder / "leader"
    for inherited in ("DSDP_TOKEN", "DSDP_API_KEY"):  # These belong to the user's real cluster.
        os.environ.pop(inherited, None)
    await _dsdp(home, "init", "--node", "leader")
    # A drained verifier occupies one of the token's slots until its certificate expires.
    token = await _dsdp(home, "token", "--fleet", str(16 * MAX_VERIFIERS), "--roles", "verifier", "--advertise", LEADER)
    async with open_dns(folder, logs) as dns, open_children(home, logs) as children:
        options = ("--roles", "leader", "--no-voter", "--host", "127.0.0.1", "--http", str(HTTP))
        leader = await children.start("leader", *options, *NETWORK)
        await children.wait_ready(leader)
        os.environ["DSDP_TOKEN"] = token
        identity = load_identity(home, CLIENT_NAME)
        config = NodeConfig(roles=(Role.CLIENT,), identity=identity, name=CLIENT_NAME, host=None, peers=(LEADER,))
        async with open_node(config) as client, trio.open_nursery() as tasks:
            fleet = Fleet(model, folder, children, dns, leader, tasks)
            tasks.start_soon(fleet.autoscale)
            while not fleet.ready:
                await trio.sleep(0.1)
            await children.wait_linked(leader, fleet.replicas)
            yield fleet, client
            tasks.cancel_scope.cancel()
