"""Run the program as the container file and the systemd unit specify, in an equivalent sandbox."""

from __future__ import annotations

import os
import re
import shlex
import signal
from pathlib import Path

import pytest

from tests.lan.deployments import Deployment, container_deployment
from tests.lan.lan import why_no_namespaces
from tests.lan.sandbox import ROOT, Sandbox
from tests.lan.terminals import Machines, Terminal
from tests.support.live_nodes import TARGET

pytestmark = pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}")


def service_deployment() -> Deployment:
    unit = (ROOT / "deploy" / "dsdp.service").read_text("utf-8")
    found = dict(line.split("=", 1) for line in unit.splitlines() if "=" in line and not line.startswith("#"))
    assert found["ProtectSystem"] == "strict" and found["DynamicUser"] == "yes"
    program, *argv = shlex.split(found["ExecStart"])
    assert program.endswith("/dsdp")
    environment = dict(word.split("=", 1) for word in shlex.split(found["Environment"]))
    return Deployment(
        argv, {"HOME": "/", **environment}, f"/var/lib/{found['StateDirectory']}", signal.Signals[found["KillSignal"]]
    )


def stop_service(terminal: Terminal, number: signal.Signals) -> str:
    """Stop the program as Docker and systemd do: signal it directly. It is the only child of ``unshare``."""
    pid = terminal.pid
    while children := Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        (pid,) = map(int, children)
    os.kill(pid, number)
    return terminal.wait_for_exit()


@pytest.mark.slow
@pytest.mark.parametrize("deployment", [container_deployment(), service_deployment()], ids=["container", "service"])
def test_service_runs_and_restarts(machines: Machines, deployment: Deployment) -> None:
    """The test model takes the place of one that would be fetched."""
    (root := machines.folder / "root").mkdir()
    (volume := machines.folder / "kept").mkdir()
    sandbox = Sandbox(root, volume, deployment.data_dir, 61_234, deployment.environment)
    prefix = [*machines.command("one"), *sandbox.command()]
    first = machines.start(prefix, shlex.join(["dsdp", *deployment.argv, "--model", TARGET]))
    first.wait_for_output(r"API +http")
    shown = "".join(first.lines)
    assert "dsdp-join-" not in shown and "key=" not in shown, "secrets must not reach the journal"
    answer = machines.start(prefix, f"dsdp run 'Say hi' -m {TARGET} -n 10").wait_for_exit()
    assert "10, ended by length" in answer
    stop_service(first, deployment.stop)
    assert {path.stat().st_uid for path in volume.rglob("*")} == {61_234}
    again = machines.start(prefix, shlex.join(["dsdp", *deployment.argv]))
    assert again.wait_for_output(r"reason .*") == re.search(r"reason .*", shown)[0]  # type: ignore[index]
    stop_service(again, deployment.stop)
