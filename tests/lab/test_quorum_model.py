"""The Promela model of `quorum`: Spin verifies it, rejects broken variants, and accepts simulator traces."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dsdplab.simulator._replay import MODEL, missing_tools, replay
from dsdproto.errors import LocalError
from reference_nodes.cli.main import main

pytestmark = pytest.mark.skipif(
    bool(missing_tools()), reason=f"the model needs {' and '.join(missing_tools())}; .ci/install installs them"
)
slow = pytest.mark.slow

# ---------------------------------------------------------------- the search

BROKEN = [
    pytest.param("VIEW_TWICE", 2, "agreement", marks=slow),
    pytest.param("UNSTORED_PROMISE", 2, "agreement", marks=slow),
    pytest.param("UNSTORED_VOTE", 2, "agreement", marks=slow),
    pytest.param("LONGEST_LOG", 3, "agreement"),
    pytest.param("OLD_LABELS", 4, "agreement", marks=slow),
    pytest.param("SERVES_UNCOMMITTED", 2, "stream", marks=slow),
    pytest.param("NO_DIGEST", 2, "stream", marks=slow),
]
"""Each broken rule, the number of views needed to expose it, and the invariant that fails."""


def search(folder: Path, views: int, broken: str = "0") -> str:
    """Return Spin's output. For a small search, compiler optimization costs more than it saves."""
    for name in ("quorum.pml", "search.pml"):
        shutil.copy(MODEL.with_name(name), folder)
    optimise = "-O2" if (views, broken) == (4, "0") else "-O0"
    command = ["spin", f"-DVIEWS={views}", f"-DBROKEN={broken}", "-run", optimise, "search.pml"]
    output = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout
    assert "max search depth too small" not in output
    return output


def holds(output: str) -> bool:
    return "errors: 0" in output and "Search not completed" not in output


@pytest.mark.slow
@pytest.mark.parametrize("views", [2, pytest.param(4, marks=slow)])
def test_the_rules_keep_both_invariants(views: int, tmp_path: Path) -> None:
    output = search(tmp_path, views)
    assert holds(output), output
    assert "quorum.pml" not in output.partition("unreached in")[2], "an action was never taken"


@pytest.mark.slow
@pytest.mark.parametrize(("broken", "views", "invariant"), BROKEN)
def test_a_broken_rule_is_refuted(broken: str, views: int, invariant: str, tmp_path: Path) -> None:
    assert f"assertion violated {invariant} " in search(tmp_path, views, broken)


def test_every_switch_of_the_model_is_tried() -> None:
    switches = re.findall(r"^#define (\w+) +\d+ +/\* Q-", MODEL.read_text("ascii"), re.M)
    assert sorted(switches) == sorted(each.values[0] for each in BROKEN)


@slow
def test_old_labels_bug_does_not_show_within_three_views(tmp_path: Path) -> None:
    assert holds(search(tmp_path, 3, "OLD_LABELS"))


# ---------------------------------------------------------------- simulated runs


def test_runs_with_many_views_are_runs_of_the_model(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "replay", "--takeovers", "--seeds", "3-5", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert result["seeds"] == 3 and all(result["runs_with"].values())
    assert sorted(result["steps"]) == sorted(re.findall(r"^inline (\w+)", MODEL.read_text("ascii"), re.M))


@slow
@pytest.mark.parametrize(("takeovers", "seeds", "long"), [(False, 500, 1), (True, 150, 50)])
def test_a_swarm_of_runs_is_allowed(takeovers: bool, seeds: int, long: int) -> None:
    result = replay(range(1, seeds + 1), takeovers=takeovers)
    assert result.failure is None
    assert result.runs_with["four views or more"] >= long
    assert result.runs_with["a takeover, a restart and RESUME"] > 30


@pytest.mark.parametrize(
    ("mutant", "seed", "action"),
    [
        ("older-view-is-promised-again", 1, "Promise"),
        ("older-leader-is-not-fenced-off", 35, "Accept"),
        ("promise-is-forgotten-by-a-restart", 18, "Restart"),
        ("shortest-log-is-adopted", 1, "Adopt"),
        ("heights-begin-anew-after-a-takeover", 1, "Propose"),
        ("minority-commits", 1, "Commit"),
        ("readers-get-what-is-not-committed", 1, "Resume"),
        ("client-reads-before-the-commit", 1, "Deliver"),
    ],
)
def test_a_planted_bug_takes_a_step_that_the_model_does_not_allow(
    mutant: str, seed: int, action: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["sim", "replay", "--seeds", str(seed), "--mutant", mutant]) == 1
    output = capsys.readouterr().out
    assert "is not allowed by the model" in output and output.splitlines()[-1].startswith(f"{action}(")


def test_a_run_that_a_check_ends_early_does_not_pass() -> None:
    failure = replay([1], mutant="vote-overtakes-the-disk").failure
    assert failure is not None and "stored-first" in failure.text


def test_an_invariant_that_falls_fails_the_run(tmp_path: Path) -> None:
    model = tmp_path / "strict.pml"
    model.write_text(MODEL.read_text("ascii").replace("assert(stream)", "assert(!stream)"))
    failure = replay([1], model=model).failure
    assert failure is not None and "assertion" in failure.text and failure.steps[-1].startswith("Deliver(")


def test_missing_or_invalid_model_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model = tmp_path / "other.pml"
    with pytest.raises(LocalError, match="no model at"):
        replay([1], model=model)
    model.write_text("no Promela")
    with pytest.raises(LocalError, match="Spin cannot run the model"):
        replay([1], model=model)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(LocalError, match="needs spin and gcc"):
        replay([1])
