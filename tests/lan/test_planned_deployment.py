"""Run the commands that `dsdp sim plan` prints on freshly installed machines."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from dsdplab.simulator.plan._deployment_spec import examples
from reference_nodes.cli.main import main
from tests.lan.deployments import token_source
from tests.lan.lan import why_no_namespaces
from tests.lan.namespaces import open_namespaces
from tests.lan.terminals import Machines
from tests.support.live_nodes import TARGET, drafter

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}"),
]
SLOW_TARGET = f"{TARGET}@30,0.5,0.5"  # simulated ms per pass, per extra row and per prefilled token
DEPLOYMENT_TOML = f"""
duration = 4.0
goal = "latency"
model = {{name = "{SLOW_TARGET}", memory = 1.0, layers = 8, draft_model = "{drafter(1)}"}}
device.card = {{kind = "affine", base = 0.030, per_row = 0.0005, per_prefill = 0.0005}}
device.draft = {{kind = "affine", base = 0.002}}
machine = [
    {{name = "card", memory = 8.0, target = "card"}},
    {{name = "desk", memory = 1.0, drafter = "draft", asks = true}},
    {{name = "gate", memory = 0.0, asks = true}},
]
link = [{{between = ["desk", "card"], rtt = 0.001}}, {{between = ["gate", "card"], rtt = 0.001}}]
workload = {{kind = "closed", clients = 2, prompt = 10, output = 40}}
acceptance.default = {{kind = "iid", rates = [0.8]}}
"""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with open_namespaces(("card-0", "desk-0", "gate-0"), None) as lan, contextlib.ExitStack() as stack:
        yield Machines(lan, tmp_path, stack)


def test_the_commands_of_a_plan_start_what_was_planned(
    machines: Machines, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "wishes.toml"
    path.write_text(DEPLOYMENT_TOML, encoding="utf-8")
    assert main(["sim", "plan", str(path)]) == 0
    printed = capsys.readouterr().out
    commands = [line.split(maxsplit=1) for line in printed.splitlines() if "  dsdp " in line]
    assert [machine for machine, _ in commands] == ["card-0", "desk-0", "gate-0"], printed
    first = machines.type(*commands[0])
    token = token_source(first)
    second = machines.type(commands[1][0], commands[1][1].replace("TOKEN", token()))
    first.wait_for_output(r"linked .*drafter")
    second.wait_for_output(r"this machine +drafter")
    machines.type(commands[2][0], commands[2][1].replace("TOKEN", token())).wait_for_exit()
    for machine in ("desk-0", "gate-0"):
        answer = json.loads(machines.type(machine, f"dsdp run hi -m {SLOW_TARGET} -n 40 --json").wait_for_exit())
        assert answer["tokens"] == 40 and answer["accepted"] > 0, answer


@pytest.mark.parametrize("name", examples())
def test_the_commands_of_ready_plans_start_them(name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """As printed, but with the test model in place of their models, which no namespace can fetch."""
    assert main(["sim", "plan", name]) == 0
    printed = re.sub(r"--model \S+", f"--model {SLOW_TARGET}", capsys.readouterr().out)
    printed = re.sub(r"--roles drafter.*", f"--roles drafter --draft-model {drafter(1)}", printed)
    commands = dict(re.findall(r"^(\S+) +(dsdp .*)$", printed, re.MULTILINE))
    (client,) = re.findall(r"`dsdp chat` on (\S+) asks", printed)
    with open_namespaces(tuple(commands), None) as lan, contextlib.ExitStack() as stack:
        machines, (first, *others) = Machines(lan, tmp_path, stack), commands.items()
        token = token_source(machines.type(*first))
        for machine, command in others:
            terminal = machines.type(machine, command.replace("TOKEN", token()))
            if "--roles drafter" in command:
                terminal.wait_for_output(r"this machine +drafter")
            else:
                terminal.wait_for_exit()
        answer = json.loads(machines.type(client, f"dsdp run hi -m {SLOW_TARGET} -n 40 --json").wait_for_exit())
    assert answer["tokens"] == 40, answer
    assert answer["accepted"] > 0 or "--roles drafter" not in printed, answer
