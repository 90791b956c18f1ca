"""`--role` selects what a role must do, and the report says whether it passed."""

import json
import re
from pathlib import Path

import pytest

from conformance import cli
from conformance.case import Rung as SuiteLevel
from conformance.case import load
from conformance.report.html import page
from conformance.report.make import report
from conformance.report.model import Report
from conformance.report.terminal import summary
from conformance.runner import Options, Result
from conformance.selection import Selection
from conformance.testee import About
from conformance.verdict import DOOR as ADAPTER_VIOLATION
from conformance.verdict import Finding, Outcome, Verdict
from conformance.wirelog import WireLog
from dsdproto.registry import Role

CASES = load()
GUIDE = Path(cli.__file__).with_name("IMPLEMENTERS.md").read_text("utf-8")
REPLAY_CASE = Selection(roles=(Role.DRAFTER,), rungs=(SuiteLevel.TRANSCRIPT,)).of(CASES)[0].id
TRIE_CASE = next(case.id for case in CASES if case.family == "trie")
LIVE_CASE = "drafter/attached-first"
MISSING = Outcome(Verdict.UNSUPPORTED, "it is missing")
FAILED = Outcome(Verdict.FAIL, "wrong", [Finding(ADAPTER_VIOLATION, "wrong")])


def list_cases(capsys, *filters):
    assert cli.main(["list", "--json", *filters]) == 0
    return {case["id"]: case for case in json.loads(capsys.readouterr().out)}


def drafter_report(outcomes, door="--exec x"):
    """Report on a small suite whose cases pass by default. An outcome of None means not selected."""
    outcomes = dict.fromkeys(("frame/one", TRIE_CASE, REPLAY_CASE, LIVE_CASE), Outcome(Verdict.PASS)) | outcomes
    results = [Result(CASES[name], each, 0.0, WireLog(lambda: 0.0)) for name, each in outcomes.items() if each]
    about = About("x", "1", door, ("drafter",))
    run = {"started": "", "seconds": 1, "command": "", "platform": ""}
    made = report(results, about, Options(1), suite=[CASES[name] for name in outcomes], roles=[Role.DRAFTER], **run)
    return Report.from_json(made.to_json())


@pytest.mark.parametrize("role", Role)
def test_role_needs_the_functions_that_the_guide_lists(role):
    row = re.search(rf"^\| {role.name.lower()} \| (.*)", GUIDE, re.MULTILINE)[1]
    needs = {case.needs[0] for case in Selection(roles=(role,)).of(CASES) if case.rung < SuiteLevel.LIVE}
    assert needs == {"decode", "encode", "negotiate", *re.findall(r"`(\w+)`", row)}


def test_role_decodes_what_it_receives_and_encodes_what_it_sends(capsys):
    cases = list_cases(capsys, "--role=drafter")
    candidates = {f"message/{verb}{name}-least" for verb in ("", "encode-") for name in ("attach", "propose", "open")}
    assert candidates & set(cases) == {"message/attach-least", "message/encode-propose-least"}
    assert {case["document"] for case in cases.values()} == {"core"}


@pytest.mark.parametrize("option", ["--document=cluster", "--case=*/join-here", "--clause=J-2"])
def test_named_extension_cases_are_selected(option, capsys):
    assert "drafter-link/join-here" in list_cases(capsys, "--role=drafter", option)


def test_optional_verbs_run_only_if_supported():
    assert not Selection(roles=(Role.DRAFTER,)).takes(CASES[REPLAY_CASE])
    selection = Selection(roles=(Role.DRAFTER,), supports=("replay", "trie"))
    assert selection.takes(CASES[REPLAY_CASE])
    assert not selection.takes(CASES[TRIE_CASE])


@pytest.mark.parametrize(
    ("outcomes", "ending"),
    [
        ({}, "passed"),
        ({REPLAY_CASE: MISSING, TRIE_CASE: MISSING}, "passed"),
        ({REPLAY_CASE: None, TRIE_CASE: None, LIVE_CASE: Outcome(Verdict.WARN)}, "passed"),
        ({REPLAY_CASE: FAILED}, f"failed\n  1 case failed: {REPLAY_CASE}"),
        ({LIVE_CASE: Outcome(Verdict.ERROR)}, f"incomplete\n  1 case without a verdict: {LIVE_CASE}"),
        ({LIVE_CASE: MISSING}, f"partial\n  1 case not tested, it is missing: {LIVE_CASE}"),
        ({"frame/one": MISSING}, "partial\n  1 case not tested, it is missing: frame/one"),
        ({LIVE_CASE: None}, "partial\n  1 case of level 3 not selected"),
    ],
)
def test_summary_ends_with_the_role_verdict(outcomes, ending):
    made = drafter_report(outcomes)
    assert summary(made, colour=False).endswith(f"\ndrafter: {ending}\n")
    assert made.documents[0].state == made.role_verdicts[0].state


@pytest.mark.parametrize(("door", "hint"), [("--exec x", ""), ("--dial host:1", " (needs --exec)")])
def test_unselected_cases_need_exec_only_in_a_run_without_it(door, hint):
    (verdict,) = drafter_report({"frame/one": None}, door).role_verdicts
    assert verdict.remaining == [f"1 case of level 1 not selected{hint}"]


def test_level_takes_numbers_and_key_words(capsys):
    cases = list_cases(capsys, "--level=3", "--level=SHOULD")
    assert {(case["rung"], case["level"]) for case in cases.values()} == {(3, "SHOULD")}
    assert cases == list_cases(capsys, "--level=3", "--level=SHOULD")


def test_visible_text_uses_standard_terms(capsys):
    for command in ([], ["run"], ["list"], ["matrix"], ["selftest"]):
        with pytest.raises(SystemExit):
            cli.main([*command, "--help"])
    made = drafter_report({LIVE_CASE: FAILED})
    html = re.sub(r"(?s)<(style|script).*?</\1>|<[^>]*>", "", page(made))
    terminal = summary(made, colour=False)
    assert "drafter: failed" in html
    assert "  adapter: wrong\n" in terminal
    prose = re.sub(r"(?s)```.*?```|`[^`]*`|\]\([^)]*\)", "", GUIDE)
    text = "\n".join([capsys.readouterr().out, html, terminal, prose, *(case.title for case in CASES)])
    assert re.findall(r"(?i)\b(?:doors?|testees?|books|rungs?|at the ada)\b", text) == []
