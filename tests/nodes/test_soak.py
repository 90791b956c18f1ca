"""Soak test: no leaks or wrong tokens while nodes join, leave, sleep, change address and renew certificates.

``DSDP_SOAK_SECONDS`` sets the duration (default: an hour), and ``DSDP_SOAK_SEED`` repeats a run. All nodes run in this
process on loopback, so its memory and descriptors cover them all.
"""

from __future__ import annotations

import gc
import json
import os
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trio

from dsdproto.identity import spki_of
from dsdproto.registry import Role
from reference_nodes.client import open_session
from reference_nodes.node import Node, open_node
from reference_nodes.trust import issue, renew_identity
from tests.support.live_nodes import TARGET, BackgroundNode, LiveCluster, contract, drafter, target_only

SECONDS = float(os.environ.get("DSDP_SOAK_SECONDS", "3600"))
SEED = int(os.environ.get("DSDP_SOAK_SEED", "1"))
FD_DIRECTORY = Path("/proc/self/fd")
HOSTS = ("127.0.0.2", "127.0.0.3", "127.0.0.4")


@dataclass(frozen=True)
class Sample:
    """The process's resource usage while idle."""

    seconds: float
    memory: int
    """bytes resident"""
    objects: int
    descriptors: int
    tasks: int


@dataclass
class Soak:
    """A cluster that gets a fault between rounds of sessions."""

    testbed: LiveCluster
    nursery: trio.Nursery
    rng: random.Random
    server: Node
    client: Node
    hosts: list[str]
    drafters: list[BackgroundNode] = field(default_factory=list)
    samples: list[Sample] = field(default_factory=list)
    done: dict[str, int] = field(default_factory=dict)
    started_at: float = field(default_factory=time.monotonic)

    async def sessions(self) -> None:
        """Run more concurrent sessions than fit, and check each against the target-only output."""
        async with trio.open_nursery() as nursery:
            for _ in range(self.rng.choice((1, 3, 12))):
                nursery.start_soon(self._session)

    async def _session(self) -> None:
        prompt = tuple(self.rng.choices(range(512), k=self.rng.choice((3, 40, 300))))
        request = contract(
            self.rng.choice((1, 20, 60)), self.rng.choice((0.0, 0.8)), self.rng.randrange(1 << 30), prompt
        )
        async with open_session(self.client, request, wait=30.0) as session:
            if self.rng.random() < 0.1:
                return  # the client abandons the stream
            await session.finish()
            assert session.tokens == target_only(request), f"wrong token: DSDP_SOAK_SEED={SEED}, {request}"

    async def join(self) -> None:
        if len(self.drafters) < 3:
            config = self.testbed.config(
                Role.DRAFTER,
                identity=self.testbed.identity(),
                draft=drafter(self.rng.randrange(1, 9)),
                draft_for=TARGET,
                peers=(self.server.address,),
            )
            self.drafters.append(await BackgroundNode.start(self.nursery, config))

    async def leave(self) -> None:
        if self.drafters:
            await self.drafters.pop(self.rng.randrange(len(self.drafters))).leave()

    async def sleep(self) -> None:
        """Simulate waking from sleep."""
        await self._drop_links(self.rng.choice([self.server, self.client]), "the machine slept")

    async def _drop_links(self, node: Node, reason: str) -> None:
        """Close all links of a node, and wait until the client reconnects."""
        before = {link.number for link in self.client.peers.links.values()}
        node.peers.drop_all(reason)
        while not any(link.number not in before for link in self.client.links_to(Role.LEADER)):
            await self.client.peers.wait_for_change()

    async def move(self) -> None:
        """Change the server's address, and give the client the new one."""
        assert self.server.presence is not None
        self.hosts[:] = [self.rng.choice([host for host in HOSTS if host not in self.hosts])]
        await self.server.presence._poll(0.0)
        for entry in self.client.peers._dialed.values():
            entry.addresses = [(self.hosts[0], self.server.port or 0)]
        await self._drop_links(self.server, "another address")

    async def renew(self) -> None:
        """Write a new certificate. It would be loaded within a minute, but a link change triggers that immediately."""
        identity = self.server.identity
        assert identity is not None
        key = spki_of(identity.key.public_key())
        renew_identity(identity, issue(self.testbed.cluster, key, identity.name))
        await self.sleep()

    def measure(self) -> Sample:
        gc.unfreeze()  # nodes call gc.freeze(), since they normally own their process
        gc.collect()
        statistics = trio.lowlevel.current_statistics()
        sample = Sample(
            seconds=time.monotonic() - self.started_at,
            memory=int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE"),
            objects=len(gc.get_objects()),
            descriptors=len(list(FD_DIRECTORY.iterdir())),
            tasks=statistics.tasks_living,
        )
        self.samples.append(sample)
        return sample


async def soak(home: Path, seconds: float) -> Soak:
    """Run for ``seconds``. The first tenth is warm-up."""
    rng, testbed, hosts = random.Random(SEED), LiveCluster.create(home), [HOSTS[0]]
    config = testbed.config(Role.LEADER, Role.VERIFIER, host=HOSTS[0], max_verified=4)
    async with trio.open_nursery() as nursery, open_node(config) as server:
        assert server.presence is not None
        look = server.presence._get_addresses
        server.presence._get_addresses = lambda: type(look())(tuple(hosts), ())
        async with open_node(testbed.config(Role.CLIENT, host=None, peers=(server.address,))) as client:
            await client.wait_for(Role.LEADER)
            run = Soak(testbed, nursery, rng, server, client, hosts)
            faults: list[Callable[[], Awaitable[Any]]] = [run.join, run.leave, run.sleep, run.move, run.renew]
            due = 0.0
            while (elapsed := time.monotonic() - run.started_at) < seconds:
                fault = rng.choice(faults)
                await fault()
                run.done[fault.__name__] = run.done.get(fault.__name__, 0) + 1
                await run.sessions()
                run.done["rounds"] = run.done.get("rounds", 0) + 1
                if elapsed >= due:
                    while run.drafters:
                        await run.leave()
                    run.measure()
                    due = elapsed + seconds / 40
            nursery.cancel_scope.cancel()
    return run


@pytest.mark.campaign
@pytest.mark.skipif(not FD_DIRECTORY.exists(), reason="counts descriptors as Linux lists them")
def test_no_resource_leaks(tmp_path: Path) -> None:
    run = trio.run(soak, tmp_path, SECONDS)
    warm, last = run.samples[len(run.samples) // 10 + 1], run.samples[-1]
    print(json.dumps({"seed": SEED, "done": run.done, "warm": vars(warm), "last": vars(last)}))
    assert last.descriptors <= warm.descriptors + 2 and last.tasks <= warm.tasks + 2
    assert last.objects < 1.05 * warm.objects + 2000
    assert last.memory < 1.1 * warm.memory + (16 << 20)
