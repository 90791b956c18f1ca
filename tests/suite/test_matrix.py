"""`dsdp-conformance matrix`: every implementation against every other."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from conformance._matrix.table import plan_cells
from conformance.chaos.pool import Stock as NodeLauncher
from conformance.cli import main
from conformance.testee import About
from tests.support.example_adapters import ROOT

EXAMPLE = f"'{sys.executable}' -m conformance.examples.python"
ALL_ROLES = ("client", "leader", "drafter", "verifier", "voter")
FAILS_TO_START_SCRIPT = """
import json, sys
for line in sys.stdin:
    asked = json.loads(line)
    about = {"door": 1, "spec": 1, "name": "<b>\\x1b[2J", "version": "1", "roles": sys.argv[1:], "supports": ["start"]}
    said = {"ok": about} if asked["verb"] != "start" else {"error": {"layer": "internal", "text": "no nodes today"}}
    print(json.dumps({"id": asked["id"], **said}), flush=True)
"""


def matrix(folder: Path, commands: list[str], *more: str) -> tuple[int, dict[tuple[str, ...], Any]]:
    """Run the matrix with tripled timeouts. Return its exit status, and its cells by (document, roles, "AB")."""
    argv = [word for command in commands for word in ("--exec", command)]
    status = main(["matrix", *argv, "--seed", "1", "--patience", "3", "-q", "--json", str(folder / "m.json"), *more])
    cells = json.loads((folder / "m.json").read_text())["cells"]
    return status, {(cell["document"], cell["pairing"], cell["first"] + cell["second"]): cell for cell in cells}


def test_each_pair_meets_in_each_pairing_with_either_side_dialing() -> None:
    implementations = [NodeLauncher([name], None, About(name, "1", "", ALL_ROLES, ("start",))) for name in "xyz"]
    cells = list(plan_cells(implementations))
    assert len(cells) == 9 * (3 + 5)
    ids = {case.id for cell in cells for case in cell.cases}
    assert len(ids) == 2 * len(cells)
    assert {"core/leader-a-dials-drafter-c", "core/drafter-c-dials-leader-a", "quorum/voter-b-dials-client-a"} <= ids


def test_missing_capability_is_unsupported() -> None:
    solo = NodeLauncher(["solo"], None, About("solo", "1", "", ("leader", "verifier"), ("start",)))
    codec = NodeLauncher(["codec"], None, About("codec", "1", "", ALL_ROLES))
    cells = list(plan_cells([solo, codec]))
    assert [case.id for cell in cells for case in cell.cases] == [
        "core/leader-a-dials-verifier-a",
        "core/verifier-a-dials-leader-a",
    ]
    reasons = {cell.filled({}).text for cell in cells if not cell.cases}
    assert {"A has no drafter role", "A has no voter role", "B does not support start"} <= reasons


@pytest.mark.slow
def test_the_nodes_of_a_cell_are_those_of_its_two_implementations(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """B has a verifier that does not start. Its name is hostile to terminals and pages."""
    (tmp_path / "refuser.py").write_text(FAILS_TO_START_SCRIPT)
    commands = [EXAMPLE, f"'{sys.executable}' '{tmp_path / 'refuser.py'}' verifier"]
    only = ("--document", "core", "--case", "core/*verifier*", "--html", str(tmp_path / "m.html"))
    status, cells = matrix(tmp_path, commands, *only)
    states = {key[2]: cell["state"] for key, cell in cells.items() if key[1] == "leader-verifier"}
    assert (status, states) == (1, {"AA": "passed", "AB": "failed", "BA": "unsupported", "BB": "unsupported"})
    assert {key[0] for key in cells} == {"core"} and cells["core", "client-leader", "AA"]["state"] == "not run"
    output, page = capsys.readouterr().out, (tmp_path / "m.html").read_text()
    assert (
        "  A-B   unsupported      unsupported      failed\n" in output and "unsupported: B has no leader role" in output
    )
    assert "no nodes today" in output and "no nodes today" in page
    assert "\x1b" not in output and "&lt;b&gt;" in page

    failed = cells["core", "leader-verifier", "AB"]["cases"][0]
    assert main([*shlex.split(failed["reproduce"])[1:], "-q"]) == 1
    assert f"FAIL {failed['id']}" in capsys.readouterr().out


@pytest.mark.slow
def test_a_voter_that_serves_no_client_fails_as_a_voter_alone(tmp_path: Path) -> None:
    broken = f"'{sys.executable}' -m conformance.mutants chaos-refuses-resume"
    status, cells = matrix(tmp_path, [EXAMPLE, broken], "--case", "quorum/*-a-dials-voter-?")
    failed = {key for key, cell in cells.items() if cell["state"] == "failed"}
    assert (status, failed) == (1, {("quorum", "leader-voter", "AB"), ("quorum", "client-voter", "AB")})


@pytest.mark.slow
@pytest.mark.skipif(not (shutil.which("node") and shutil.which("go")), reason="needs Node.js and Go")
def test_python_node_and_go_pass_in_every_pairing(tmp_path: Path) -> None:
    examples = ROOT / "conformance" / "examples"
    subprocess.run(["go", "build", "-o", str(tmp_path / "dsdp"), "."], cwd=examples / "go", check=True)
    commands = [EXAMPLE, f"node '{examples / 'node' / 'testee.mjs'}'", f"'{tmp_path / 'dsdp'}'"]
    status, cells = matrix(tmp_path, commands)
    assert (status, len(cells), {cell["state"] for cell in cells.values()}) == (0, 72, {"passed"})
