"""Clusters that mix the nodes of several implementations: `run --exec A --exec B`."""

from __future__ import annotations

import json
import random
import re
import shutil
import subprocess
import sys
from itertools import combinations, permutations, product
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from conformance.case import CASES, load
from conformance.chaos._node_assignment import NodeAssignment
from conformance.chaos.pool import Stock as NodeLauncher
from conformance.cli import main
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.door.mixed import MixedAdapter
from conformance.runner import Options, Runner
from conformance.testee import About
from conformance.verdict import Unsupported, Verdict
from tests.support.example_adapters import ROOT, run_suite

EXAMPLE = f"'{sys.executable}' -m conformance.examples.python"
ALL_ROLES = ("client", "leader", "drafter", "verifier", "voter")


def implementation(name: str, *roles: str) -> NodeLauncher:
    return NodeLauncher([name], None, About(name, "1", "", roles or ALL_ROLES))


@given(seed=st.integers(0, 1 << 32), count=st.integers(2, 5), rounds=st.integers(1, 6))
def test_nodes_are_assigned_round_robin(seed: int, count: int, rounds: int) -> None:
    implementations = [implementation(str(number)) for number in range(count)]
    assignments = [NodeAssignment(implementations, random.Random(seed)) for _ in range(2)]
    first, again = ([assignment.next(["leader"]) for _ in range(rounds * count)] for assignment in assignments)
    assert first == again
    for start in range(0, len(first), count):
        assert set(first[start : start + count]) == set(implementations)


def test_nodes_are_assigned_by_role() -> None:
    implementations = [implementation("drafts", "drafter"), implementation("leads", "leader", "voter")]
    assignment = NodeAssignment(implementations, random.Random(1))
    assert [assignment.next(["leader", "voter"]).about.name for _ in range(3)] == ["leads"] * 3
    assert assignment.next(["drafter"]).about.name == "drafts"
    with pytest.raises(Unsupported, match="no verifier role"):
        assignment.next(["verifier"])


def test_other_levels_need_one_implementation(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "--exec", "a", "--exec", "b", "--level", "1"]) == 2
    assert "several --exec form a mixed cluster, which needs --level 4" in capsys.readouterr().err


@pytest.mark.slow
def test_nodes_of_both_implementations_are_tested() -> None:
    load()
    with MixedAdapter([ExecAdapter(EXAMPLE), ExecAdapter(EXAMPLE)]) as adapter:
        (result,) = Runner(adapter, Options(seed=1, patience=3.0)).run([CASES["chaos/promises-survive"]])
    assert result.outcome.verdict is Verdict.PASS
    assert result.outcome.notes == ["b (voter) is dsdproto example"]


# ---------------------------------------------------------------- languages


def example_commands(folder: Path) -> list[str]:
    """The complete examples that can run here."""
    found = [EXAMPLE]
    if shutil.which("node"):
        found.append("node conformance/examples/node/testee.mjs")
    if shutil.which("go"):
        source = ROOT / "conformance" / "examples" / "go"
        subprocess.run(["go", "build", "-o", str(folder / "dsdp"), "."], cwd=source, check=True)
        found.append(f"'{folder / 'dsdp'}'")
    return found


def role_pairs(report: Path) -> set[tuple[str, str]]:
    """Return the pairs of roles from different implementations that shared a cluster."""
    pairs = set()
    for case in json.loads(report.read_text())["cases"]:
        assignments = [re.fullmatch(r"\S+ \((.*)\) is (.*)", note) for note in case["notes"]]
        for (roles, name), (others, other) in product([found.groups() for found in assignments if found], repeat=2):
            if name != other:
                pairs |= {(f"{name} {a}", f"{other} {b}") for a in roles.split(", ") for b in others.split(", ")}
    return pairs


@pytest.fixture
def available(tmp_path: Path) -> list[str]:
    commands = example_commands(tmp_path)
    if len(commands) < 2:
        pytest.skip("there is neither Node.js nor Go here")
    return commands


def check_mixed_cluster(commands: list[str], report: Path) -> None:
    found = run_suite(commands, report, "--level", "4", "--case", "chaos", "--case", "lives")["4"]
    assert set(found) == {"PASS"} and found["PASS"] >= 34, (commands, found)


@pytest.mark.slow
def test_every_case_passes_in_a_cluster_of_all_languages(available: list[str], tmp_path: Path) -> None:
    check_mixed_cluster(available, tmp_path / "report.json")
    names = {name.rpartition(" ")[0] for pair in role_pairs(tmp_path / "report.json") for name in pair}
    assert len(names) == len(available)


@pytest.mark.campaign
def test_every_case_passes_in_mixed_clusters(available: list[str], tmp_path: Path) -> None:
    """Test each pair of languages, and all of them together."""
    pairs: set[tuple[str, str]] = set()
    for number, group in enumerate(dict.fromkeys([*combinations(available, 2), tuple(available)])):
        report = tmp_path / f"{number}.json"
        check_mixed_cluster(list(group), report)
        pairs |= role_pairs(report)
    names = {name.rpartition(" ")[0] for pair in pairs for name in pair}
    assert len(names) == len(available)
    for one, other in permutations(names, 2):
        for role in ("drafter", "verifier", "voter"):
            assert (f"{one} leader", f"{other} {role}") in pairs
