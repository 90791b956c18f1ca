"""The first start of two freshly installed machines, which download a model from a mock hub.

`make slow` runs it with a small model, and `make campaign` with SmolLM2-1.7B-Instruct from the local cache.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from dsdpmodels.files._hub.cache import HubName, snapshot
from dsdpmodels.files._store import part_path
from tests.lan.fresh_machines import FreshMachines
from tests.lan.lan import why_no_namespaces
from tests.lan.namespaces import open_namespaces
from tests.support.processes import DSDP
from tests.support.scripted_model import make_heavy, write_scripted_model

pytestmark = pytest.mark.skipif(bool(why_no_namespaces()), reason=f"needs network namespaces: {why_no_namespaces()}")

ECHO = "acme/echo"
LARGE = "HuggingFaceTB/SmolLM2-1.7B-Instruct"
DRAFT_CANDIDATES = ("HuggingFaceTB/SmolLM2-360M-Instruct", "HuggingFaceTB/SmolLM2-135M-Instruct")
RESPONSE_TOKENS = [f" word{number}" for number in range(9)]
TOKENS = 60
EXPECTED_TEXT = " ".join(f"word{number % 9}" for number in range(TOKENS))
LOAD_TIMEOUT_S = 1200.0
"""Timeout in seconds for downloading and loading several gigabytes."""
CLIENT_SCRIPT = f"""
import dsdp
with dsdp.connect() as cluster:
    answer = cluster.stream("Explain in a few sentences why the sky is blue.", max_tokens={TOKENS})
    print(answer.read())
    print(answer.usage.accepted)
"""


class HubMachines(FreshMachines):
    low_memory: str | None = None
    """a machine whose memory is full"""

    def command(self, machine: str) -> list[str]:
        command = super().command(machine)
        if machine != self.low_memory:
            return command
        meminfo = self.folder / "meminfo"
        meminfo.write_text("MemTotal: 1000 kB\nMemFree: 10 kB\nMemAvailable: 10 kB\nSwapTotal: 0 kB\nSwapFree: 0 kB\n")
        return [*command, "sh", "-c", 'mount --bind "$0" /proc/meminfo && exec "$@"', str(meminfo)]

    def fetched(self, machine: str, model: str) -> set[str]:
        """Names of the files that it has from the hub or from peers."""
        folder = self.folder / machine / "hf" / "hub" / f"models--{model.replace('/', '--')}"
        from_peers = self.folder / machine / "models" / part_path(model).name
        return {path.name for path in (*folder.glob("snapshots/*/*"), *from_peers.glob("*"))}


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[HubMachines]:
    with open_namespaces(("one", "two"), None) as lan, contextlib.ExitStack() as stack:
        yield HubMachines(lan, tmp_path, stack)


def start(machines: HubMachines, model: str, options: str = "") -> str:
    """Run only `dsdp up --model ORG/NAME` and `dsdp up TOKEN`, and return the API's URL."""
    first = machines.type("one", f"dsdp up --model {model} {options}")
    first.wait_for_output(f"downloading {model}, which takes .* left")
    line = first.wait_for_output(r"dsdp up dsdp-join-\S+", LOAD_TIMEOUT_S)
    first.wait_for_output("good for ")
    second = machines.type("two", line)
    roles = second.wait_for_output(r"this machine  (.*)\n", LOAD_TIMEOUT_S)
    assert roles.startswith(f"drafter, voter: {model}, drafts with "), "".join(second.lines)
    first.wait_for_output(r"linked .* at 10\.77\.0\.2:.*drafter")
    assert "tokenizer.json" in machines.fetched("two", model)
    states = {each["model"]: each["state"] for each in json.loads(machines.run("two", *DSDP, "models", "--json"))}
    assert states[model] != "ready"
    return first.wait_for_output(r"API +(http\S+)")


@pytest.mark.slow
def test_first_start_with_only_a_hub_model_name(machines: HubMachines, tmp_path: Path) -> None:
    write_scripted_model(tmp_path / "hub" / ECHO, RESPONSE_TOKENS, endless=True)
    make_heavy(tmp_path / "hub" / ECHO, 2, 160_000)  # so that drafting helps even on a busy machine
    with contextlib.ExitStack() as stack:
        machines.serve_hub(tmp_path / "hub", stack)
        machines.low_memory = "two"
        text, accepted = machines.ask("one", start(machines, ECHO), ECHO, TOKENS)
        assert text == EXPECTED_TEXT and accepted > 0
        for machine in ("one", "two"):
            output = machines.run(machine, *DSDP, "chat", "-n", str(TOKENS), "-t", "0", text="Hello\n")
            assert output == f"{EXPECTED_TEXT}\n"
        output, count = machines.run("two", sys.executable, "-c", CLIENT_SCRIPT).splitlines()
        assert output == EXPECTED_TEXT and int(count) > 0


@pytest.mark.campaign
@pytest.mark.alone
@pytest.mark.skipif(snapshot(HubName(LARGE)) is None, reason=f"{LARGE} is not on this machine: dsdp pull {LARGE}")
def test_first_start_with_a_real_model(machines: HubMachines, tmp_path: Path) -> None:
    for name in (LARGE, *DRAFT_CANDIDATES):
        if (found := snapshot(HubName(name))) is not None:
            (tmp_path / "hub" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "hub" / name).symlink_to(found)
    with contextlib.ExitStack() as stack:
        stack.callback(remove, [tmp_path / machine for machine in machines.lan.machines])
        machines.serve_hub(tmp_path / "hub", stack)
        url = start(machines, LARGE, "--draft-model ngram")  # A drafter that the second machine clearly beats.
        text, accepted = machines.ask("one", url, "smollm2-1.7b", TOKENS)
        assert "scatter" in text and accepted > TOKENS // 4
        assert "scatter" in machines.run("two", sys.executable, "-c", CLIENT_SCRIPT)
        status = json.loads(machines.run("two", *DSDP, "status", "--peer", "10.77.0.1:7171", "--json"))
        (leader,) = (node for node in status["nodes"] if "leader" in node)
        assert sum(each["accepted"] for each in leader["leader"]["totals"]["drafters"]) > TOKENS // 2


def remove(folders: Sequence[Path]) -> None:
    """Delete gigabytes of files that pytest would keep for three runs."""
    for folder in folders:
        shutil.rmtree(folder, ignore_errors=True)
