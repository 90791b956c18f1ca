"""Run the conformance suite against reference nodes in subprocesses, through ``--dial``."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from conformance.case import Case, load
from conformance.case import Rung as SuiteLevel
from conformance.door.dial import Dial
from conformance.door.dial import DialDoor as DialAdapter
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.reach.pki import issue
from conformance.runner import Options, Result, Runner
from conformance.verdict import Verdict
from dsdproto.registry import Role
from tests.support.processes import discard_output, spawn

ROLES = {Role.LEADER: "leader,voter", Role.VOTER: "leader,voter"}
"""What a node runs when a role is under test; by default that role alone."""


@contextmanager
def reference_node(role: Role, directory: Path, *, listen: tuple[tuple[str, int], ...] = ()) -> Iterator[Dial]:
    """Run a reference node that accepts the suite's connections and dials ``listen``. It is always stopped on exit."""
    authority, identity = issue(directory)
    more = [part for host, port in listen for part in ("--peer", f"{host}:{port}")]
    roles = ROLES.get(role, role.name.lower())
    program = [sys.executable, "-m", "reference_nodes.door.testee"]
    command = [*program, "--roles", roles, "--identity", str(identity), *more]
    with spawn(command, stdin=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None and process.stdout is not None
        try:
            port = json.loads(process.stdout.readline())["port"]
            discard_output(process.stdout)
            yield Dial("127.0.0.1", port, authority)
        finally:
            process.stdin.close()
            process.wait(20)


def cases_of(role: Role, *names: str) -> list[Case]:
    """Return a role's level 3 cases: all, or those in ``names`` (given without their family)."""
    found = [case for case in load() if case.rung is SuiteLevel.LIVE and case.role is role]
    # These are too slow for a sample, and test_counters_and_transitions.py runs them.
    found = [case for case in found if case.family not in ("counters", "transitions")]
    return [case for case in found if not names or case.id.partition("/")[2] in names]


def run_dial_cases(
    dial: Dial,
    role: Role,
    cases: Iterable[Case],
    *,
    seed: int = 1,
    jobs: int = 8,
    listen: tuple[tuple[str, int], ...] = (),
) -> list[Result]:
    """Run cases against a node that is already running, with all timeouts tripled."""
    with DialAdapter(dial, (role,), listen) as adapter:
        return Runner(adapter, Options(seed=seed, jobs=jobs, patience=3.0)).run(cases)


def some_cases(first: int, step: int = 8) -> pytest.MarkDecorator:
    """Parametrize ``part`` for a slow implementation: one case in ``step`` for `make test`, and all for `make slow`."""
    subset = pytest.param(slice(first, None, step), id="some")
    return pytest.mark.parametrize("part", [subset, pytest.param(slice(None), id="all", marks=pytest.mark.slow)])


def third_of_cases(first: int) -> pytest.MarkDecorator:
    """Parametrize ``part`` for an example: one case in three for `make slow`, and all for `make campaign`."""
    third = pytest.param(slice(first, None, 3), id="third", marks=pytest.mark.slow)
    return pytest.mark.parametrize("part", [third, pytest.param(slice(None), id="all", marks=pytest.mark.campaign)])


def all_cases(stages: bool = False) -> list[Case]:
    """Return the level 3 cases of every role. ``stages`` adds the stage role, which few implementations have."""
    return [case for role in Role if stages or role is not Role.STAGE for case in cases_of(role)]


def run_exec_cases(
    command: list[str], *, part: slice = slice(None), seed: int = 1, patience: float = 3.0, stages: bool = False
) -> list[Result]:
    """Run level 3 for every role against an implementation that starts its own nodes.

    :param part: the subset of cases to run.
    :param patience: the factor for all timeouts.
    """
    with ExecAdapter(command) as adapter:
        return Runner(adapter, Options(seed=seed, jobs=8, patience=patience)).run(all_cases(stages)[part])


def faults(results: Iterable[Result]) -> list[str]:
    """Return the results that neither passed nor were skipped for a stated reason."""
    fine = (Verdict.PASS, Verdict.SKIP, Verdict.INFO)
    return [
        f"{r.outcome.verdict} {r.case.id}: {r.outcome.reason} {r.outcome.findings} {r.outcome.trace}"
        for r in results
        if r.outcome.verdict not in fine
    ]
