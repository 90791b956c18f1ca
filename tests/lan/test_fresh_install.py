"""Run documented commands verbatim on freshly installed machines."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from dsdpmodels.disk import home
from reference_nodes.joining.join import machine_name
from reference_nodes.paths import models_dir
from tests.lan.lan import why_no_namespaces
from tests.lan.processes import HANG_TIMEOUT_S
from tests.lan.terminals import Machines
from tests.support.live_nodes import TARGET, drafter
from tests.support.manual import section

pytestmark = pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}")


def test_up_and_up_again(machines: Machines) -> None:
    first = machines.type("one", f"dsdp up --model {TARGET} --no-http")
    line = first.wait_for_output(r"dsdp up dsdp-join-\S+")
    second = machines.type("two", f"{line} --no-http")
    assert second.wait_for_output(r"this machine  ([a-z, ]+):") in ("drafter, voter", "leader, verifier, voter")
    assert second.wait_for_output(r"listening     (\S+), port 7171\n") == "10.77.0.2"
    first.wait_for_output(rf"joined   {machine_name()} from 10\.77\.0\.2")
    first.wait_for_output(r"linked .* at 10\.77\.0\.2")
    assert len(re.findall(r"dsdp up dsdp-join-\S+", "".join(first.lines))) == 2, "a used token is replaced"
    for machine in ("one", "two"):
        assert "10, ended by length" in machines.type(machine, f"dsdp run hi -m {TARGET} -n 10").wait_for_exit()
    second.interrupt()
    again = machines.type("two", "dsdp up --no-http")
    assert again.wait_for_output(r"reason .*") == re.findall(r"reason .*", "".join(second.lines))[-1]
    first.wait_for_output(r"(?s)unlinked .*linked .* at 10\.77\.0\.2")
    again.interrupt()
    first.interrupt()


@pytest.mark.slow
def test_the_commands_for_manual_roles_work_as_printed(machines: Machines) -> None:
    """Each line of the guide, in order. The test model replaces those that would be downloaded."""
    guide = section("reference/nodes.md", "Assign roles manually")
    steps = re.findall(r"^(big|small)\$ +(.*)", guide, re.MULTILINE)
    assert [machine for machine, _ in steps] == ["big", "big", "small", "big", "small"]
    serving, token = [], ""
    for name, command in steps:
        machine = "one" if name == "big" else "two"
        command_line = command.replace("smollm2:q4", drafter(1)).replace("smollm2-1.7b", TARGET).replace("TOKEN", token)
        terminal = machines.type(machine, command_line)
        if command == "dsdp token":
            token = terminal.wait_for_output(r"dsdp join (\S+)")
        elif " serve " in command:
            terminal.wait_for_output("  discovery ")
            serving.append(terminal)
        else:
            terminal.wait_for_exit()
    for terminal in serving:
        terminal.wait_for_output(r"linked .* at 10\.77\.0\.")
    assert "ended by length" in machines.type("two", f"dsdp run hi -m {TARGET} -n 10").wait_for_exit()


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.model
def test_drafts_of_the_second_machine_reach_a_chat(machines: Machines) -> None:
    """`dsdp up` and `dsdp up TOKEN`, nothing else."""
    for machine in ("one", "two"):
        (machines.folder / machine).mkdir()
        models_dir(machines.folder / machine).symlink_to(models_dir(home()))  # no hub in these networks
    first = machines.type("one", "dsdp up")
    second = machines.type("two", first.wait_for_output(r"dsdp up dsdp-join-\S+"))
    second.wait_for_output("this machine  drafter, voter: smollm2")
    first.wait_for_output(r"linked .* at 10\.77\.0\.2:.*drafter")
    api = first.wait_for_output(r"API +(http\S+)")
    question = {"role": "user", "content": "Explain in a few sentences why the sky is blue."}
    body = json.dumps({"model": "smollm2", "stream": True, "max_tokens": 150, "temperature": 0, "messages": [question]})
    curl = [*machines.lan.command("one"), "curl", "-sSN", f"{api}/chat/completions"]
    response = subprocess.run(
        [*curl, "-H", "Content-Type: application/json", "-d", body],
        capture_output=True,
        text=True,
        timeout=HANG_TIMEOUT_S,
    )
    events = [line.removeprefix("data: ") for line in response.stdout.splitlines() if line.startswith("data: ")]
    assert events[-1] == "[DONE]", response
    text = "".join(
        choice["delta"].get("content") or "" for event in events[:-1] for choice in json.loads(event)["choices"]
    )
    assert "light" in text
    status = json.loads(machines.type("one", "dsdp status --peer 10.77.0.1:7171 --json").wait_for_exit())
    (leader,) = status["nodes"]
    accepted = {item["node"]: item["accepted"] for item in leader["leader"]["totals"]["drafters"]}
    other = next(link["node"] for link in leader["links"] if "drafter" in link["roles"])
    assert accepted[other] > 0, accepted
