"""``python -m tests.lan.member JSON``: a node like ``dsdp serve``, with simulated latency and link reports.

JSON fields:

- ``config``: the fields of NodeConfig (see :func:`reference_nodes.node.config_of`).
- ``forward``: seconds per forward pass. The test model takes microseconds, which leaves no time to inject a fault.
- ``reads`` (optional): seconds to prefill 64 positions.
- ``errs`` (optional): export corrupted KV state.
- ``deferred`` (optional): report ``imported``, and start the node only at the first command.

Commands: ``forward`` (``seconds``) changes the latency, and ``drain`` hands sessions over to other nodes.
Events: ``ready`` (``port``, ``node``), ``links`` (``nodes``: all connected peers) on each change, and ``drained``.
"""

from __future__ import annotations

import json
import logging
import sys
import threading
from dataclasses import replace
from typing import Any

import trio

from dsdplab.simulator.targets import CorruptingTarget
from dsdproto.identity import node_id_text
from dsdproto.policy.batching import PREFILL_CHUNK
from dsdproto.registry import Role
from dsdproto.roles.work import VerifyDone, VerifyWork
from dsdproto.testmodel import TestModel
from reference_nodes.lifecycle.draining import leave
from reference_nodes.node import Node, config_of, open_node
from reference_nodes.runtime.executors import Executor, VerifyExecutor
from tests.lan.probe import commands, emit


class SlowExecutor:
    """An executor that simulates a real model's latency without using the CPU."""

    inline = False

    def __init__(self, executor: Executor, forward: float) -> None:
        self._executor = executor
        self._forward = forward
        self._interrupt = threading.Event()

    def run(self, work: VerifyWork) -> VerifyDone:
        if work.score:
            self._interrupt.wait(self._forward)
        return self._executor.run(work)

    def set_latency(self, forward: float) -> None:
        """Set the seconds per forward pass. A running pass finishes immediately."""
        previous, self._interrupt, self._forward = self._interrupt, threading.Event(), forward
        previous.set()


class SlowPrefillExecutor(SlowExecutor):
    """An executor that also simulates prefill latency, and reports the time taken."""

    def __init__(self, executor: Executor, forward: float, prefill_s: float) -> None:
        super().__init__(executor, forward)
        self._prefill_s = prefill_s

    def run(self, work: VerifyWork) -> VerifyDone:
        item, took = work.prefill, self._forward if work.score else 0.0
        if item is not None and not item.blocks:
            pause = self._prefill_s * item.budget / PREFILL_CHUNK
            self._interrupt.wait(pause)
            took += pause
        done = super().run(work)
        return replace(done, seconds=done.seconds + took)


async def report_links(node: Node) -> None:
    known = None
    while True:
        nodes = sorted(node_id_text(link.peer_id) for link in node.peers.links.values() if link.up)
        if nodes != known:
            emit("links", nodes=nodes)
            known = nodes
        await node.peers.wait_for_change()


async def serve(options: dict[str, Any]) -> None:
    async with open_node(config_of(options["config"])) as node, trio.open_nursery() as nursery:
        executors = node.host.executors
        slow = None
        if Role.VERIFIER in executors:
            executor = executors[Role.VERIFIER]
            if options.get("errs"):
                executor = VerifyExecutor(CorruptingTarget(TestModel.parse(options["config"]["target"])))
            forward, prefill_s = options["forward"], options.get("reads")
            slow = (
                SlowExecutor(executor, forward)
                if prefill_s is None
                else SlowPrefillExecutor(executor, forward, prefill_s)
            )
            executors[Role.VERIFIER] = slow
        emit("ready", port=node.port, node=node_id_text(node.node_id))
        nursery.start_soon(report_links, node)
        async for command in commands():
            match command:
                case {"do": "forward", "seconds": seconds} if slow is not None:
                    slow.set_latency(seconds)
                case {"do": "drain"}:
                    await leave(node)
                    emit("drained")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    logging.basicConfig(level="INFO", format="%(asctime)s %(name)s %(message)s", stream=sys.stderr)
    settings = json.loads(sys.argv[1])
    if settings.get("deferred"):
        emit("imported")
        sys.stdin.buffer.raw.readline()
    trio.run(serve, settings)
