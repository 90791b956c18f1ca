"""Simulate model placement while machines join, crash, return and change speed, with and without injected bugs."""

from __future__ import annotations

import json
import os

import pytest

from dsdplab.simulator._placement import play
from dsdplab.simulator.mutants import planted
from dsdplab.simulator.swarm import sweep
from reference_nodes.cli.main import main

INJECTED_BUGS = {
    "lost-layers-are-not-taken": (2, "answers"),  # The cluster must serve requests again after a failure.
    "everybody-has-room": (1, "room"),  # Assigned layers must fit in memory.
    "nobody-stands-by": (44, "second-copy"),  # The model must be replicated where possible.
    "any-machine-may-die": (1, "survives"),  # A replicated session must survive failures.
    "plan-forgets-who-has-the-model": (51, "flap"),  # Placement must be stable.
    "one-measurement-is-believed": (130, "flap"),
    "every-change-is-urgent": (27, "mid-answer"),  # Only a failure may interrupt a response.
    "default-creates-a-version": (15, "model"),  # The last successful choice of model must win.
    "only-the-requester-rolls-back": (43, "model"),
    "rollback-creates-a-version": (9, "model"),
    "failed-option-write-is-forgotten": (120, "model"),
    "stamps-omit-sleep": (15, "model"),
}
"""Mutant id -> (a seed that catches it, id of the invariant that it violates)."""


def test_sample_of_seeds_passes() -> None:
    assert not sweep(range(1, 16), machines=True).found


@pytest.mark.slow
def test_larger_sample_passes_and_covers_every_event() -> None:
    results = sweep(range(1, 41), machines=True)
    assert not results.found
    # Otherwise the test is vacuous.
    kinds = ("joins", "deaths", "returns", "changes of speed", "partitions and their ends", "changes")
    for kind in (*kinds, "deaths in mid-answer", "answers across a change", "reports of limited nodes"):
        assert results.totals[kind] > 2, kind
    for kind in ("model changes", "failed writes", "damaged files", "sleeps", "clock jumps", "restores", "hub outages"):
        assert results.totals[kind] > 2, kind
    assert results.totals["failed loads"]
    for kind in ("pool faults", "pool losses", "pool drains", "link changes"):
        assert results.totals[kind] > 2, kind
    assert results.longest["without loading"] > 15.0  # The longest recovery in seconds, excluding model loading.


@pytest.mark.campaign
def test_twenty_thousand_seeds() -> None:
    assert not sweep(range(1, 20_001), jobs=os.cpu_count() or 1, machines=True).found


@pytest.mark.parametrize("name", INJECTED_BUGS)
def test_injected_placement_bug_is_caught(name: str) -> None:
    """With the bug patched in, simulating its seed violates the expected invariant."""
    seed, invariant = INJECTED_BUGS[name]
    with planted(name):
        violation = play(seed).violation
    assert violation is not None and violation.check == invariant


def test_trusting_reports_beyond_a_nodes_roles_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dsdplab.simulator._placement.limited.authorized", lambda report, roles: report)
    assert play(1).violation.check == "limited"


def test_a_join_that_shortens_the_context_is_caught(monkeypatch):
    assert play(316).violation is None
    monkeypatch.setattr("reference_nodes.cluster.placement.planner._split_with_longer_context", lambda *_: {})
    assert play(316).violation.check == "takes-away"


def test_the_command_replays_a_seed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "swarm", "--machines", "--seeds", "3", "--jobs", "1", "--json", "--check-determinism"]) == 0
    totals = json.loads(capsys.readouterr().out)["totals"]
    assert main(["sim", "run", "--machines", "--seed", "3", "--chart", "--last", "5"]) == 0
    text = capsys.readouterr().out
    assert text.startswith("seed 3: no violation") and text.count(" joins with ") == totals["joins"]
    assert main(["sim", "run", "--machines", "--seed", "3", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["digest"] in text
    assert main(["sim", "run", "--machines", "--seed", "3", "--shrink"]) == 2


def test_the_command_explains_a_violation(capsys: pytest.CaptureFixture[str]) -> None:
    name = "lost-layers-are-not-taken"
    assert main(["sim", "swarm", "--mutant", name, "--seeds", str(INJECTED_BUGS[name][0]), "--jobs", "1"]) == 1
    text = capsys.readouterr().out
    assert "answers: the cluster did not recover" in text and "a joins with" in text and "the limit is 55 s" in text
