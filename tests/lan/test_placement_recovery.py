"""Check the README's claims about failover and other models, in network namespaces with no option but the model.

``make slow ARGS=tests/lan/test_placement_recovery.py`` runs it with SmolLM2-360M from the local cache.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from dsdpmodels.files._hub.cache import HubName, snapshot
from tests.lan.fresh_machines import FreshMachines
from tests.lan.lan import namespaces_fault
from tests.lan.namespaces import open_namespaces, run
from tests.lan.terminals import DSDP, Streaming, Terminal
from tests.support.live_nodes import TARGET
from tests.support.scripted_model import make_heavy, write_scripted_model

pytestmark = pytest.mark.skipif(bool(namespaces_fault()), reason=f"needs network namespaces: {namespaces_fault()}")

MACHINES = ("one", "two", "three")
REAL, SMALL = "HuggingFaceTB/SmolLM2-360M-Instruct", "HuggingFaceTB/SmolLM2-135M-Instruct"
HEAVY, PIECES = "acme/heavy", [f" word{number}" for number in range(9)]
"""A model with six layers of 61 MB. TM-1 needs no memory, so it would never be split."""
LOADED = 600.0
"""Timeout in seconds for downloading, loading and benchmarking a model."""
API = "http://127.0.0.1:7180/v1"
NO_MULTICAST = "table bridge quiet { chain pass { type filter hook forward priority 0; udp dport 5353 drop; }; }"
JOIN = r"(dsdp up dsdp-join-\S+)"
QUESTION = '"Tell a long story about a lighthouse keeper." -t 0'
real = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(snapshot(HubName(name)) for name in (REAL, SMALL)), reason=f"dsdp pull {REAL}; dsdp pull {SMALL}"
    ),
]


@dataclass(frozen=True, slots=True)
class CommandRunner:
    machines: FreshMachines
    first: Terminal

    def join(self, machine: str, options: str = "") -> Terminal:
        """Join with the latest token."""
        count = MACHINES.index(machine)
        line = self.first.shows(rf"(?s)(?:.*?dsdp up dsdp-join-\S+){{{count - 1}}}.*?(dsdp up dsdp-join-\S+)", LOADED)
        terminal = self.machines.type(machine, line + options)
        terminal.shows("Press Ctrl-C", LOADED)
        return terminal

    def run(self, machine: str, options: str) -> Terminal:
        line = f"run {QUESTION} --quiet {options}"
        command = [*self.machines.command(machine), *DSDP, *shlex.split(line)]
        return self.machines.begun(Streaming(command, self.machines.environment[machine], line))

    def answer(self, machine: str, options: str = "-n 16") -> str:
        return self.run(machine, options).ends()


@contextlib.contextmanager
def begun(folder: Path, model: str, memory: Mapping[str, int] | None = None) -> Iterator[CommandRunner]:
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)  # gigabytes; pytest would keep them for three runs
        machines = FreshMachines(stack.enter_context(open_namespaces(MACHINES, None)), folder, stack, memory)
        if model == HEAVY:
            write_scripted_model(folder / "hub" / HEAVY, PIECES, endless=True)
            make_heavy(folder / "hub" / HEAVY, 6, 160_000)
        if model.startswith(REAL):
            (folder / "hub" / REAL).parent.mkdir(parents=True)
            for name in (REAL, SMALL):
                (folder / "hub" / name).symlink_to(str(snapshot(HubName(name))))
        if not model.startswith(TARGET):
            machines.serve_hub(folder / "hub", stack)
        yield CommandRunner(machines, machines.type("one", f"dsdp up --model {model}"))


def kill(terminal: Terminal) -> None:
    os.killpg(terminal.pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "tokens", "other"),
    [
        (TARGET, 600, "tm-1:v=256,s=3"),
        pytest.param(REAL, 100, SMALL, marks=[*real, pytest.mark.alone]),  # Status reports a busy machine.
    ],
)
def test_response_survives_first_machine_and_model_can_change(
    tmp_path: Path, model: str, tokens: int, other: str
) -> None:
    with begun(tmp_path, model) as typed:
        others = typed.join("two"), typed.join("three")
        for terminal in (typed.first, *others):
            terminal.shows(r"(?m)^safe +With `--commit quorum`, responses survive .* of the 3 machines", LOADED)
        asked = typed.run("two", f"-n {tokens} --commit quorum")
        asked.shows(r"\S+ \S+ ", LOADED)
        kill(typed.first)
        seen, whole = "".join(asked.lines), asked.ends()
        assert len(seen) < len(whole) - 1, "the response must still be in progress"
        assert whole == typed.answer("three", f"-n {tokens}")

        again = typed.machines.type("one", "dsdp up")
        again.shows(r"(?m)^safe ", LOADED)
        changing = typed.machines.type("three", f"dsdp up --model {other}")
        changing.shows(f"model +{other} answers now", LOADED)
        changing.ends()
        new = typed.answer("two")
        assert not whole.startswith(new.rstrip()) and new == typed.answer("one", f"-n 16 -m {other}")
        for terminal in (again, *others):
            terminal.shows(f"this machine .*: {other}", LOADED)
        again.shows(f"unloaded {model}", LOADED)
        assert whole.startswith(typed.answer("two", f"-n 16 -m {model}").rstrip()), "the model loads from disk"
        for name in (model, other):
            assert typed.machines.ask("two", API, name, 4)[0]
            assert typed.machines.run("one", *DSDP, "chat", "-n", "4", "-m", name, text="Hello\n").strip()
        assert re.match(f"All is well: .*{re.escape(other)}", typed.machines.run("two", *DSDP, "status"))


@pytest.mark.slow
def test_clients_learn_alternates_and_ui_changes_the_model(tmp_path: Path) -> None:
    reachable, other = " --http 0.0.0.0:7180 --api-key only-for-this-test", "tm-1:v=256,s=3"
    with begun(tmp_path, TARGET + reachable) as typed:
        second = typed.join("two", reachable)
        key = second.shows(r"web UI +\S+#key=(\S+)")
        curl = ["curl", "-sSi", "-H", f"Authorization: Bearer {key}"]
        wish = ["-H", "Content-Type: application/json", "-d", json.dumps({"name": other})]
        assert " 202 " in typed.machines.run("two", *curl, "http://10.77.0.2:7180/dsdp/wish", *wish)
        typed.first.shows(f"this machine .*: {other}", LOADED)
        second.shows(f"this machine .*: {other}", LOADED)
        head, _, body = typed.machines.run("three", *curl, "http://10.77.0.2:7180/v1/models").partition("\n\n")
        assert '<http://10.77.0.1:7180/v1>; rel="alternate"' in head and json.loads(body)["data"][0]["id"] == other


@pytest.mark.alone  # A verifier does not wait for a busy helper.
@pytest.mark.parametrize("model", [pytest.param(REAL, marks=real)])
def test_a_machine_helps_with_long_prompts_and_the_text_is_that_of_one(tmp_path: Path, model: str) -> None:
    with begun(tmp_path, model) as typed:

        def ask(first: int) -> str:
            """Each prompt has a different prefix, so none is cached."""
            numbers = " ".join(str(number) for number in range(first, first + 90))
            return typed.machines.type("one", f'dsdp run "{numbers}" -t 0 -n 8 --quiet --raw').ends()

        def helped() -> int:
            """Rows computed by the helper. The first only measures the link.

            How many follow depends on how the machines share this one's cores. test_pipelined_prefill.py checks that.
            """
            nodes = json.loads(typed.machines.type("two", "dsdp status --json").ends())["nodes"]
            return int(sum(node["stage"]["rows"] for node in nodes if node.get("stage")))

        second = typed.join("two", " --assist-prefill")
        said = ask(100)
        assert helped() > 1
        second.interrupt()
        second = typed.machines.type("two", "dsdp up")
        second.shows("Press Ctrl-C", LOADED)
        ask(200)
        assert helped() > 1
        second.interrupt()
        typed.machines.type("two", "dsdp up --forget assist-prefill").shows("Press Ctrl-C", LOADED)
        typed.first.interrupt()
        typed.machines.type("one", "dsdp up").shows(JOIN, LOADED)
        assert ask(100) == said and helped() == 0


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.parametrize(("model", "memory"), [(HEAVY, 420_000_000), pytest.param(REAL, 780_000_000, marks=real)])
def test_a_machine_that_drafts_takes_the_layers_of_one_that_dies(tmp_path: Path, model: str, memory: int) -> None:
    with begun(tmp_path, model, dict.fromkeys(MACHINES, memory)) as typed:

        def ask() -> str:
            """Use curl, because these machines lack the memory for a second Python process."""
            return typed.machines.ask("three", API, model, 16)[0]

        second = typed.join("two")
        assert "dsdp serve" not in "".join(typed.first.lines)
        layers = second.shows(r"reason +the cluster lacked (layers \d+ to \d+)")
        typed.first.shows(f"serves .*{model}", LOADED)
        third = typed.join("three")
        third.shows("this machine +drafter, voter")
        said = ask()
        kill(second)
        third.shows(f"reason +the cluster lacked {layers}", LOADED)
        assert ask() == said
        typed.machines.type("two", "dsdp up")
        third.shows("(?s)the cluster lacked .*this machine +drafter, voter", LOADED)
        assert ask() == said


@pytest.mark.slow
@pytest.mark.parametrize("model", [f"{TARGET}@40,2,2.5", pytest.param(REAL, marks=real)])
def test_probe_under_load_is_provisional(tmp_path: Path, model: str) -> None:
    with begun(tmp_path, model) as typed:
        typed.join("two")
        asked = [typed.run(machine, "-n 2000") for machine in ("one", "two")]
        asked[0].shows(r"\S+ ", LOADED)
        third = typed.join("three")
        for terminal in asked:
            terminal.close()
        measured = "it takes over if|it has no useful draft model|a token takes .* sooner|other machines run"
        third.shows(f"reason +({measured})", LOADED)


@pytest.mark.slow
@pytest.mark.parametrize("model", [TARGET, pytest.param(REAL, marks=real)])
def test_without_multicast_a_restart_another_address_and_a_third_machine(tmp_path: Path, model: str) -> None:
    with begun(tmp_path, f"{model} --max-context 777 --port 7300") as typed:
        machines, lan, one = typed.machines, typed.machines.lan, typed.first
        run("ip", "netns", "exec", lan.switch, "nft", "-f", "-", text=NO_MULTICAST)
        one.shows(JOIN, LOADED)
        one.interrupt()
        one = machines.type("one", "dsdp up")
        one.shows("(?s)saved options .*--max-context 777.*context +777 .* port 7300", LOADED)

        two = machines.type("two", one.shows(JOIN))
        two.shows("linked .*leader", LOADED)
        one.shows(rf"(?s)joined .*{JOIN}\s+web UI +http")
        output = machines.type("two", "dsdp run Hi --max-tokens 3").ends()
        (note,) = [line for line in output.splitlines() if "note" in line]
        assert "cut off after 3 tokens" in note

        run("ip", "-n", lan.namespace("one"), "address", "flush", "dev", "eth0")
        run("ip", "-n", lan.namespace("one"), "address", "add", "10.77.0.99/24", "dev", "eth0")
        three = machines.type("three", one.shows(f"(?s)address changed.*?{JOIN}"))
        three.shows(r"linked .* at 10\.77\.0\.2:", LOADED)
        two.shows(r"linked .* at 10\.77\.0\.99:")
        nodes = json.loads(machines.type("two", "dsdp status --json").ends())["nodes"]
        assert sorted(node["address"] for node in nodes) == ["10.77.0.2:7171", "10.77.0.3:7171", "10.77.0.99:7300"]
        said = "".join(one.lines)
        assert "Traceback" not in said and "refused" not in said, said
