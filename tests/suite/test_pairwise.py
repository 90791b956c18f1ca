"""Pairwise scenarios cover every possible pair of conditions, and the report lists only those that occurred."""

import json
from itertools import combinations

import pytest

from conformance.case import load
from conformance.cli import main
from conformance.live._kit.pairwise import covering_array
from dsdpsystem._processes import quoted
from tests.support.patched_example import patched_example

SCENARIOS = {each.name: each for case in load() if case.family == "pairs" for each in [case.check.keywords["scenario"]]}


@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 300), marks=pytest.mark.slow)], ids=["few", "many"])
@pytest.mark.parametrize("name", SCENARIOS)
def test_the_rows_cover_exactly_the_possible_pairs(name, seeds):
    scenario = SCENARIOS[name]
    values = [(factor, value) for factor, values in scenario.factors.items() for value in values]
    every = {frozenset(pair) for pair in combinations(values, 2) if pair[0][0] != pair[1][0]}
    assert scenario.impossible <= every, "an exclusion names no condition"
    for seed in seeds:
        covered = {frozenset(pair) for row in covering_array(scenario, seed) for pair in combinations(row.items(), 2)}
        assert covered == every - scenario.impossible, f"seed {seed}"
    assert covering_array(scenario, 0) != covering_array(scenario, 1)


def test_the_report_leaves_out_conditions_that_did_not_come_about(tmp_path, capsys):
    rows = covering_array(SCENARIOS["verifier"], 1)
    number, row = next((n, row) for n, row in enumerate(rows, 1) if row["drafts"] == "tree")
    no_drafts = patched_example("live.VerifierConfig = lambda *a, make=live.VerifierConfig, **k: make(*a, max_nodes=0)")
    words = ["--exec", quoted(*no_drafts), "--seed", "1", "--case", f"pairs/verifier-{number}"]
    assert main(["run", "-q", *words, "--json", str(tmp_path / "report.json")]) == 0
    (pairs,) = json.loads((tmp_path / "report.json").read_text())["pairs"]
    assert f"event: {row['event']} + state: {row['state']}" in pairs["reached"]
    assert f"drafts: tree + state: {row['state']}" in pairs["missed"]
    assert f"pairs of conditions reached: verifier {len(pairs['reached'])}/438\n" in capsys.readouterr().out
