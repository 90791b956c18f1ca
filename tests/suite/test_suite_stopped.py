"""A node keeps its links after being suspended for longer than its heartbeat timeout (clause H-3).

The suite cannot suspend third-party nodes, so it has no case for this. These tests suspend its own examples.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio

from conformance.case import Case
from conformance.case import Rung as SuiteLevel
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.links import connect_silent_peer
from conformance.runner import Options, Runner
from dsdproto.registry import Role
from dsdproto.wire.messages import Ping, Pong
from tests.suite.go_example import EXAMPLE as GO
from tests.suite.go_example import needs_go
from tests.suite.node_processes import faults
from tests.suite.nodejs_example import EXAMPLE as NODE
from tests.suite.nodejs_example import needs_node

PYTHON = [sys.executable, "-m", "conformance.examples.python"]


@pytest.fixture(
    params=["reference", "python", pytest.param("node", marks=needs_node), pytest.param("go", marks=needs_go)]
)
def command(request: pytest.FixtureRequest, tmp_path: Path) -> list[str]:
    if request.param == "go":
        subprocess.run(["go", "build", "-o", tmp_path / "dsdp", "."], cwd=GO, check=True)
        return [str(tmp_path / "dsdp")]
    if request.param == "node":
        return ["node", str(NODE / "testee.mjs")]
    return [*PYTHON, "--nodes", "reference_nodes.door"] if request.param == "reference" else PYTHON


@pytest.mark.slow
def test_a_node_that_was_stopped_keeps_its_links(command: list[str], tmp_path: Path) -> None:
    """Suspend it once before it sends PING, and once after, so that the reply arrives while it is suspended."""
    pid_file = tmp_path / "pid"

    async def stopped(t: LiveHarness) -> None:
        peer, heartbeat_s = await connect_silent_peer(t)
        await trio.sleep(heartbeat_s / 4)  # data read after resuming would count as activity
        with suspend(int(pid_file.read_text())):
            await trio.sleep(5 * heartbeat_s)
        ping = await peer.expect(Ping, 0, "H-3")
        with suspend(int(pid_file.read_text())):
            await peer.send(Pong(sequence=ping.sequence), grease=False)
            await trio.sleep(5 * heartbeat_s)
        await peer.expect(Ping, 0, "H-3")

    case = Case(
        "voter-link/stopped", "A node that was stopped asks first", ("H-3",), SuiteLevel.LIVE, stopped, Role.VOTER
    )
    with ExecAdapter(["sh", "-c", 'echo $$ > "$0"; exec "$@"', str(pid_file), *command]) as adapter:
        assert faults(Runner(adapter, Options(seed=1, patience=3.0)).run([case])) == []


@contextmanager
def suspend(group: int) -> Iterator[None]:
    os.killpg(group, signal.SIGSTOP)
    try:
        yield
    finally:
        os.killpg(group, signal.SIGCONT)
