"""The cases `counters/*`, `transitions/*` and `scale/*` pass for conforming nodes.

See test_suite_go.py and test_scale.py for broken ones.
"""

from __future__ import annotations

import shutil
import sys

import pytest

from conformance.case import Rung as SuiteLevel
from conformance.case import load
from conformance.door.exec import ExecDoor as ExecAdapter
from conformance.live._kit.dimensions import COUNTERS, SCALE, TRANSITIONS
from conformance.runner import Options, Runner
from conformance.verdict import Verdict
from dsdproto.registry import Role
from tests.support.example_adapters import ROOT

FAMILIES = (COUNTERS, TRANSITIONS, SCALE)
REFERENCE_COMMAND = [sys.executable, "-m", "reference_nodes.door"]
NODEJS_COMMAND = ["node", str(ROOT / "conformance" / "examples" / "node" / "testee.mjs")]
MAY_SKIP = ("-ref-16-bits", "-ping-8-bits")
"""These depend on how much a node drafts or wastes, and on the load of the machine."""


def not_passed(command, cases):
    """Run the cases with tripled timeouts, and return the outcomes that are neither passes nor allowed skips."""
    assert cases
    with ExecAdapter(command) as adapter:
        results = Runner(adapter, Options(seed=1, jobs=8, patience=3.0)).run(cases)
    allowed = {(case.id, Verdict.SKIP) for case in cases if case.id.endswith(MAY_SKIP)}
    outcomes = {each.case.id: each.outcome for each in results if each.outcome.verdict is not Verdict.PASS}
    return {name: outcome for name, outcome in outcomes.items() if (name, outcome.verdict) not in allowed}


@pytest.mark.parametrize("role", Role, ids=lambda role: role.name.lower())
def test_each_role_has_all_widths_and_transitions(role):
    cases = [case for case in load() if case.role is role]
    widths = {case.id.split("-")[-2] for case in cases if case.family == COUNTERS and case.id.endswith("-bits")}
    assert widths == {"8", "16", "32"}
    assert any(case.family == TRANSITIONS for case in cases)


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_reference_nodes_pass(family):
    cases = [case for case in load() if case.family == family and case.rung is SuiteLevel.LIVE]
    assert not_passed(REFERENCE_COMMAND, cases) == {}


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("node") is None, reason="Node.js is not installed")
@pytest.mark.parametrize("family", FAMILIES)
def test_node_example_passes(family):
    cases = [case for case in load() if case.family == family and case.role is not Role.STAGE]
    assert not_passed(NODEJS_COMMAND, cases) == {}
