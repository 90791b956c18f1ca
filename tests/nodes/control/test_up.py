"""The role assignment that `dsdp up` chooses for a machine, and its saved state."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from dsdproto.registry import Role
from reference_nodes.control.assignment import Costs, RoleAssignment, decide
from reference_nodes.control.draft_results import DraftResults
from reference_nodes.control.saved_state import FILE, SavedState, load_state, save_state
from reference_nodes.draft_models import MAX_DRAFTS, DraftCost, speedup

# DraftCost(acceptance rate, seconds per draft token).
NGRAM, SMALL = DraftCost(0.1, 1e-5), DraftCost(0.84, 0.005)


def test_good_and_quick_drafts_make_a_drafter() -> None:
    # Costs(seconds per token in the cluster, seconds per token here, cost of an extra batch row, draft models).
    assignment = decide("big", Costs(0.02, 0.02, 0.05, {"ngram": NGRAM, "small": SMALL}))
    assert (assignment.roles, assignment.model, assignment.draft_model) == ((Role.DRAFTER, Role.VOTER), "big", "small")
    assert "small takes 5.0 ms per token here with 84% acceptance" in assignment.why


def test_a_much_faster_machine_verifies() -> None:
    assignment = decide("big", Costs(0.02, 0.01, 0.05, {"small": SMALL}))
    assert (assignment.roles, assignment.draft_model) == ((Role.VERIFIER, Role.VOTER), None)
    assert "10.0 ms per token here and 20.0 ms in the cluster" in assignment.why


def test_useless_drafts_make_a_second_verifier() -> None:
    for drafts in ({}, {"slow": DraftCost(0.9, 0.2)}, {"wrong": DraftCost(0.0, 0.001)}):
        assert decide("big", Costs(0.02, 0.02, 0.05, drafts)).roles == (Role.VERIFIER, Role.VOTER)


def test_third_machine_drafts_if_it_adds_speedup_and_verifies_under_load() -> None:
    drafts = {"alike": DraftCost(0.8, 0.005), "else": DraftCost(0.5, 0.005)}
    costs = Costs(0.02, 0.02, 0.05, drafts, added={"alike": 1.0, "else": 1.3})  # Speedup over current drafters.
    assignment = decide("big", costs)
    assert (assignment.roles, assignment.draft_model) == ((Role.DRAFTER, Role.VOTER), "else")
    assert "which is better than alike" in assignment.why and "about 1.3 times as fast" in assignment.why
    # Other sessions use half of the cluster's verifier.
    assert decide("big", replace(costs, crowd=0.5)).roles == (Role.VERIFIER, Role.VOTER)
    no_gain = replace(costs, added={"alike": 1.0, "else": 1.0})
    assert decide("big", no_gain).roles == (Role.VERIFIER, Role.VOTER)
    assert decide("big", replace(no_gain, here=inf)).roles == (Role.VOTER,)


def test_machine_too_small_for_the_target_still_drafts() -> None:
    assignment = decide("big", Costs(0.02, inf, 0.05, {"small": SMALL}))
    assert assignment.draft_model == "small" and "84% acceptance" in assignment.why


@given(st.floats(0, 1), st.floats(0, 10), st.floats(1e-4, 10), st.floats(0, 2))
def test_a_speedup_has_bounds(acceptance: float, seconds: float, target: float, row: float) -> None:
    found = speedup(DraftCost(acceptance, seconds), target, row)
    assert 1 <= found <= MAX_DRAFTS + 1
    assert found <= speedup(DraftCost(acceptance, seconds / 2), target, row)


def test_measurements_are_saved(tmp_path: Path) -> None:
    assert load_state(tmp_path) == SavedState()
    found = DraftResults.of("big", [("small", 2.123), ("ngram", 1.2)], tried=True).noted("ngram", 1.04)
    assignment = RoleAssignment((Role.DRAFTER, Role.VOTER), "big", "small", "é")
    state = SavedState(assignment, ("10.0.0.1:7171",), found)
    save_state(tmp_path, state)
    assert load_state(tmp_path) == state
    for damaged in ("", "[]", '{"v": 9}', '{"v": 1, "part": {"roles": ["king"]}, "peers": []}'):
        (tmp_path / FILE).write_text(damaged)
        assert load_state(tmp_path) == SavedState()
