"""Conformance reports give a result for the core specification, each extension and each MUST sentence."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from conformance import cli
from conformance.case import Case, load
from conformance.report import _documents
from conformance.report.compare import compare
from conformance.report.html import page
from conformance.report.junit import xml
from conformance.report.make import report
from conformance.report.model import Document, Report
from conformance.report.terminal import summary
from conformance.requirements import requirements
from conformance.runner import Options, Result
from conformance.testee import About
from conformance.verdict import Finding, Outcome, Verdict
from conformance.wirelog import WireLog
from dsdproto.registry import Role

CASES = load()
TREES_CASE = next(case.id for case in CASES if case.needs == ("TREES",) and case.role is Role.VERIFIER)
FOLLOWERS_CASE = next(case.id for case in CASES if case.needs == ("FOLLOWERS",) and case.role is Role.VERIFIER)
TRIE_CASE, SAMPLING_CASE, STATE_CASE = (
    next(case.id for case in CASES if case.family == name) for name in ("trie", "choice", "state")
)
SUITE = [
    CASES[name]
    for name in (
        "frame/one",
        TRIE_CASE,
        SAMPLING_CASE,
        STATE_CASE,
        "verifier/greedy",
        TREES_CASE,
        FOLLOWERS_CASE,
        "leader/solo-greedy",
        "voter/promise",
    )
]
UNSUPPORTED, SKIP = Outcome(Verdict.UNSUPPORTED, "it says no"), Outcome(Verdict.SKIP, "nothing to ask")


def failed(clause: str) -> Outcome:
    return Outcome(Verdict.FAIL, "wrong", [Finding(clause, "wrong")])


def num_requirements(clause: str) -> int:
    return sum(each.clause.id == clause for each in requirements().values())


def result(case: Case, outcome: Outcome | None = None) -> Result:
    return Result(case, outcome or Outcome(Verdict.PASS), 0.0, WireLog(lambda: 0.0))


def by_document(
    outcomes: dict[str, Outcome | None],
    cases_by_requirement: dict[str, list[str]] | None = None,
    roles: tuple[Role, ...] = (Role.VERIFIER,),
) -> dict[str, Document]:
    """All cases pass except those given. None means that the case is not selected."""
    results = [result(case, outcomes.get(case.id)) for case in SUITE if outcomes.get(case.id, True)]
    return {each.name: each for each in _documents.documents(SUITE, results, roles, cases_by_requirement or {})}


@pytest.mark.parametrize(
    ("outcomes", "state", "text"),
    [
        ({}, "passed", "4 of 4 cases passed"),
        ({TREES_CASE: UNSUPPORTED}, "passed", "without TREES"),
        ({TREES_CASE: SKIP}, "passed", "3 of 4"),
        ({TRIE_CASE: UNSUPPORTED, "leader/solo-greedy": UNSUPPORTED}, "passed", "4 of 4"),
        ({SAMPLING_CASE: UNSUPPORTED}, "partial", "it says no"),
        ({"verifier/greedy": UNSUPPORTED}, "partial", "it says no"),
        ({"frame/one": None}, "partial", "1 of the cases not selected"),
        ({FOLLOWERS_CASE: replace(failed("V-10"), verdict=Verdict.XFAIL)}, "known failures", "violated in 1 of the"),
        ({TREES_CASE: Outcome(Verdict.INCONCLUSIVE)}, "incomplete", "3 of 4"),
        ({TREES_CASE: Outcome(Verdict.XFAIL)}, "known failures", "3 of 4"),
        ({TREES_CASE: failed("door")}, "failed", "3 of 4"),  # A violation of the adapter's protocol, not of a clause.
        ({FOLLOWERS_CASE: failed("V-10")}, "failed", "violated in 1 of the other"),
        ({FOLLOWERS_CASE: failed("V-15")}, "passed", "4 of 4"),
    ],
)
def test_core_state_follows_verifier_outcomes(outcomes: dict[str, Outcome | None], state: str, text: str) -> None:
    core = by_document(outcomes)["core"]
    assert core.state == state and text in core.text


def test_interrupted_run_leaves_core_partial() -> None:
    results = [*map(result, SUITE[:-4]), replace(result(CASES[TREES_CASE], SKIP), asked=False)]  # The last never ran.
    assert _documents.documents(SUITE, results, [Role.VERIFIER], {})[0].state == "partial"


def test_vectors_without_live_cases_do_not_pass_a_document() -> None:
    states = {name: each.state for name, each in by_document({}, roles=()).items()}
    assert states == {"core": "partial", "quorum": "unsupported", "followers": "unsupported", "state": "unsupported"}


@pytest.mark.parametrize(
    ("outcome", "state"),
    [(Outcome(Verdict.PASS), "passed"), (UNSUPPORTED, "unsupported"), (failed("V-15"), "failed"), (None, "not run")],
)
def test_extension_state_follows_its_case_outcome(outcome: Outcome | None, state: str) -> None:
    assert by_document({FOLLOWERS_CASE: outcome})["followers"].state == state


@pytest.mark.parametrize(("outcome", "state"), [(None, "partial"), (UNSUPPORTED, "unsupported")])
def test_websocket_support_is_inferred_from_case_outcomes(outcome: Outcome | None, state: str) -> None:
    results = [result(CASES["verifier-link/websocket"], outcome), result(CASES["join-newcomer/websocket"], UNSUPPORTED)]
    assert _documents.documents([], results, [Role.VERIFIER], {})[0].state == state


@pytest.mark.parametrize(("outcome", "state"), [(None, "passed"), (UNSUPPORTED, "unsupported")])
def test_guest_vectors_do_not_imply_leader_guest_support(outcome: Outcome | None, state: str) -> None:
    results = [result(CASES["leader/guest-drafts"], outcome), result(CASES["guest/open"])]
    assert _documents.documents([], results, [Role.LEADER], {})[0].state == state


def test_report_names_the_role_that_lacks_a_feature() -> None:
    leads = next(case for case in CASES if case.needs == ("FOLLOWERS",) and case.role is Role.LEADER)
    results = [result(CASES[FOLLOWERS_CASE]), result(leads, UNSUPPORTED)]
    (followers,) = _documents.documents([], results, [Role.VERIFIER, Role.LEADER], {})
    assert (followers.state, followers.text) == ("passed", "1 of 2 cases passed; without FOLLOWERS as leader")


@pytest.mark.parametrize(("roles", "state"), [(("leader", "voter"), "passed"), (("leader",), "unsupported")])
def test_leader_quorum_support_requires_the_voter_role(roles: tuple[str, ...], state: str) -> None:
    about, results = About("x", "1", "--exec x", roles), [result(CASES["lives/group-1"])]
    made = report(results, about, Options(1), started="", seconds=1, command="", platform="", roles=[Role.LEADER])
    assert [(each.name, each.state) for each in made.documents] == [("quorum", state)]


def test_requirement_is_met_when_all_applicable_cases_pass() -> None:
    cases_by_requirement = {
        "F-1.1": ["frame/one"],
        "V-2.1": ["verifier/greedy", TREES_CASE],
        "V-10.1": ["verifier/greedy", SAMPLING_CASE],
        "V-3.1": [TREES_CASE],
        "L-1.1": ["leader/solo-greedy"],
        "Q-10.1": ["voter/promise"],
    }
    core = by_document({TREES_CASE: UNSUPPORTED, SAMPLING_CASE: failed("V-10")}, cases_by_requirement)["core"]
    assert (core.held, core.with_cases) == (2, 2 + num_requirements("V-10"))
    core = by_document({"frame/one": None}, cases_by_requirement)["core"]
    assert "3 of 4 requirements held (1 not selected)" in core.text


@pytest.mark.parametrize("case_id", [TREES_CASE, FOLLOWERS_CASE, "leader/solo-greedy"])
@pytest.mark.parametrize("verdict", [Verdict.FAIL, Verdict.XFAIL])
@pytest.mark.parametrize(("clause", "held"), [("H-2", 1), ("C-5", 2)], ids=["with cases", "without cases"])
def test_violation_counts_against_its_clause_whichever_case_found_it(case_id, verdict, clause, held):
    outcome = replace(failed(clause), verdict=verdict)
    core = by_document({case_id: outcome}, {"F-1.1": ["frame/one"], "H-2.1": ["frame/one"]})["core"]
    violated = num_requirements(clause)
    assert f"{held} of {held + violated} requirements held ({violated} in violated clauses)" in core.text


def test_expected_warning_is_no_violation():
    outcome = replace(failed("D-16"), verdict=Verdict.XFAIL)
    assert by_document({FOLLOWERS_CASE: outcome})["core"].state == "passed"


@pytest.mark.parametrize("outcome", [failed("door"), Outcome(Verdict.INCONCLUSIVE), Outcome(Verdict.ERROR)])
def test_crash_or_timeout_leaves_the_clauses_of_its_case_unconfirmed(outcome):
    core = by_document({"verifier/greedy": outcome}, {f"{CASES['verifier/greedy'].clauses[0]}.1": ["frame/one"]})
    assert "0 of 1 requirements held (1 unconfirmed)" in core["core"].text


def test_deselected_cases_are_reported_in_every_format():
    def report_of(*results):
        run = {"started": "", "seconds": 1, "command": "", "platform": "", "roles": [Role.VERIFIER]}
        about = About("x", "1", "--exec x", ("verifier",))
        return report(results, about, Options(1), suite=SUITE, newer=[CASES["pairs/verifier-1"]], **run)

    made = Report.from_json(report_of(result(CASES["frame/one"])).to_json())
    assert made.deselected == [SAMPLING_CASE, "verifier/greedy", TREES_CASE, "pairs/verifier-1"]
    assert "1 PASS  4 not selected" in summary(made, colour=False)
    assert "Cases not selected: 4" in page(made)
    assert 'name="deselected" value="4"' in xml(made)
    changes = compare(report_of(result(CASES[TREES_CASE], failed("V-10"))), made)
    assert ([change.case for change in changes.deselected], changes.removed) == ([TREES_CASE], [])


def test_requirement_with_a_skipped_case_is_not_held() -> None:
    core = by_document({TREES_CASE: SKIP}, {"F-1.1": ["frame/one", TREES_CASE], "F-2.1": [TREES_CASE]})["core"]
    assert (core.held, core.with_cases) == (0, 2)


def test_a_failed_case_names_its_requirements(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        _documents, "cases_by_requirement", lambda: {"C-5.1": ("verifier/greedy",), "F-1.1": ("verifier/greedy",)}
    )
    about = About("x", "1", "--exec x", ("verifier",))
    results = [result(CASES["verifier/greedy"], failed("C-5")), result(CASES[FOLLOWERS_CASE], UNSUPPORTED)]
    made = report(results, about, Options(1), started="", seconds=1, command="", platform="", suite=SUITE)
    made = Report.from_json(made.to_json())
    output, shown = summary(made, colour=False), page(made)
    assert f"  requirement C-5.1: {requirements()['C-5.1'].text}\n" in output and "F-1.1" not in output
    assert "by document, as verifier:\n  core:       failed " in output and "  followers:  unsupported " in output
    assert "<b>C-5.1</b>" in shown and f"0 of {1 + num_requirements('C-5')} requirements held" in shown
    assert (made.cases[0].requirements, made.cases[1].document) == (["C-5.1", "F-1.1"], "followers")


def test_cases_are_selected_by_document(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["list", "--document", "state", "--document", "receipts", "--json"]) == 0
    assert {case["document"] for case in json.loads(capsys.readouterr().out)} == {"state", "receipts"}
    assert CASES["lives/verifier-1"].document == "core", "this scenario does not need the followers extension"


def test_report_from_0_3_0_loads(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    old = Path(__file__).parent.parent / "released" / "conformance-report-0.3.0.json"
    assert cli.main(["report", str(old), "--html", str(tmp_path / "r.html"), "--badges", str(tmp_path)]) == 1
    output = capsys.readouterr().out
    assert "FAIL frame/one" in output and "by document" not in output
    badges = [f"level-{level}.svg" for level in (1, 2, 3, 4)]
    assert sorted(path.name for path in tmp_path.glob("*.svg")) == badges
