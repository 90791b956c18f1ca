"""The suite's self-test with mutants and unusual but legal variants: patches, kill criteria and a sample run."""

from __future__ import annotations

import json
import subprocess
import sys
from importlib import resources
from pathlib import Path

import jsonschema
import pytest

from conformance import cli
from conformance.case import load
from conformance.clauses import known
from conformance.mutants import command, fit
from conformance.mutants.kinds import Mutant
from conformance.mutants.kinds import Odd as LegalVariant
from conformance.mutants.patching import Patch, PatchError, Unchecked, install
from conformance.mutants.results import Control, Kill, OddResult, SelfTest
from conformance.mutants.selftest import UnknownName, select, selftest
from conformance.mutants.survivors import PAGE, SURVIVORS
from conformance.mutants.survivors import page as page_of_survivors
from conformance.mutants.table import MUTANTS
from conformance.mutants.table import ODD as LEGAL_VARIANTS
from conformance.mutants.table import PARTS as MUTANT_MODULES
from conformance.report.html import page, selftest_page
from conformance.report.model import Report, built, plain

SCHEMA = json.loads(resources.files("conformance.report").joinpath("report.schema.json").read_text("utf-8"))


# ---------------------------------------------------------------- the tables


def test_minimum_number_of_mutants_and_legal_variants() -> None:
    assert len(MUTANTS) >= 264
    assert len(LEGAL_VARIANTS) >= 8
    assert len(MUTANTS) == sum(len(module.MUTANTS) for module in MUTANT_MODULES)
    assert not set(MUTANTS) & set(LEGAL_VARIANTS)


@pytest.mark.slow
def test_patches_fit_their_modules() -> None:
    """A patch that no longer applies would test nothing. `make slow` and `.ci/run` catch this after core edits."""
    assert all(node.patches or isinstance(node, LegalVariant) for node in fit.nodes())
    assert [error for node in fit.nodes() if (error := fit.patch_problem(node))] == []


SOURCE = """class Desk:
    def take(self, message):
        if message.round != self.round:
            raise PeerError(ErrorCode.MESSAGE_INVALID, "V-2", "another round")
        if (
            message.position != self.position
        ):
            raise PeerError(ErrorCode.PREFIX_UNKNOWN, "V-4", "another position")
        if message.base != self.base:
            raise PeerError(ErrorCode.PREFIX_UNKNOWN, "V-4", "another base")
        if message.late:
            return
"""


def test_a_check_is_found_by_its_clause() -> None:
    renamed = SOURCE.replace("message", "request").replace("self.", "desk.")
    for source in (SOURCE, renamed):
        assert "if False:\n            raise PeerError(ErrorCode.MESSAGE_INVALID" in disable_check(source, "V-2")
        assert disable_check(source, "V-4", about="base").count("another") == 3
    broken = disable_check(SOURCE, "V-4", about="position")
    assert len(broken.splitlines()) == len(SOURCE.splitlines()), "lines keep their numbers"
    compile(broken, "broken", "exec")
    assert "if False:\n            return" in disable_check(SOURCE, within="take", about="late")


def disable_check(source: str, clause: str = "", **options: str) -> str:
    return Patch("desk", Unchecked(clause, **options)).applied(source).replace("(False)", "False")


def test_unknown_check_lists_alternatives() -> None:
    pattern = r"(?s)Unchecked\(clause='V-4'\) must match exactly one check.*line 5, .*position.*line 9, .*base"
    with pytest.raises(PatchError, match=pattern):
        disable_check(SOURCE, "V-4")
    with pytest.raises(PatchError, match=r"candidates:\n  none"):
        disable_check(SOURCE, "V-5")


def test_a_patch_that_does_not_fit_shows_the_nearest_text() -> None:
    """As a literal that can be pasted in the place of the old one."""
    old = "        if message.round != self.number:\n"
    with pytest.raises(PatchError) as caught:
        Patch("desk", old, "").applied(SOURCE)
    line = str(caught.value).splitlines()[-1].strip()
    assert json.loads(line) == "        if message.round != self.round:\n" and "line 3" in str(caught.value)
    with pytest.raises(PatchError, match=r'line 1:\n +"while drops > strongest:"'):
        Patch("desk", "while drops > deepest:", "").applied("while drops > strongest:  # in the order of their rank\n")


def test_mutant_clause_is_cited_by_its_killing_cases() -> None:
    cases = load()
    for mutant in MUTANTS.values():
        assert mutant.clause in known(), mutant.name
        assert mutant.clause in {clause for case in mutant.killers for clause in cases[case].clauses}, mutant.name


@pytest.mark.parametrize("variant", LEGAL_VARIANTS.values(), ids=lambda odd: odd.name)
def test_legal_variant_cites_its_clause(variant: LegalVariant) -> None:
    assert variant.clauses
    assert set(variant.clauses) <= set(known())


def test_the_page_of_survivors_is_current() -> None:
    assert page_of_survivors() == PAGE.read_text("utf-8"), "run: python -m conformance.mutants.survivors"
    assert {each.clause for each in SURVIVORS} <= set(known())
    assert not {each.name for each in SURVIVORS} & {*MUTANTS, *LEGAL_VARIANTS}


def test_a_patch_that_does_not_fit_is_an_error() -> None:
    with pytest.raises(PatchError, match="occurs 0 times"):
        Patch("x", "nothing like this", "").applied("a = 1\n")
    with pytest.raises(PatchError, match="occurs 2 times"):
        Patch("x", "a", "").applied("a = a\n")
    with pytest.raises(PatchError, match="imported already"):
        install([Patch("dsdproto.errors", "a", "b")])


def test_a_mutant_is_the_reference_and_one_difference() -> None:
    """In a process of its own: the patched module differs, and no other."""
    script = (
        "from conformance.mutants.patching import Patch, install\n"
        "install([Patch('conformance._formatting', 'SHOWN = 2000', 'SHOWN = 7')])\n"
        "from conformance._formatting import SHOWN, shown\n"
        "print(SHOWN, shown(5))\n"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert result.stdout.split() == ["7", "5"]


# ---------------------------------------------------------------- kill criteria


def kill(**changes: object) -> Kill:
    values: dict[str, object] = {
        "name": "m", "breaks": "<b>something</b>", "clause": "V-4", "role": "verifier",
        "meant": {"verify/a": "FAIL"},
        "reasons": {"verify/a": "wrong"}, "probe": "PASS", "hopeless": False, "others": [],
        "trouble": "", "seconds": 1.0,
    }  # fmt: skip
    return Kill(**{**values, **changes})  # type: ignore[arg-type]


def test_mutant_kill_criteria() -> None:
    assert kill().killed
    assert kill(meant={"verify/a": "WARN"}).killed
    for verdict in ("PASS", "ERROR", "SKIP", "INCONCLUSIVE", "UNSUPPORTED"):
        survivor = kill(meant={"verify/a": "FAIL", "verify/b": verdict}, others=["verify/c"])
        assert not survivor.killed
        assert f"verify/b says {verdict}" in survivor.why_not and "verify/c" in survivor.why_not
    assert not kill(trouble="it does not start").killed
    assert not kill(probe="FAIL").killed
    assert kill(probe="FAIL", hopeless=True).killed


def sample(*kills: Kill) -> SelfTest:
    odd = OddResult("o", "odd", ["F-4"], "verifier", {"PASS": 2, "FAIL": 1}, {"verify/a": "FAIL: why"}, "", 1.0)
    control = Control("verifier", {"PASS": 1}, {}, "", 1.0)
    count = sum(each.killed for each in kills)
    return SelfTest("1.0", "ab" * 32, 7, 12.0, len(kills), count, 1, 0, [control], list(kills), [odd])


def test_json_and_page(tmp_path: Path) -> None:
    found = sample(kill(), kill(name="n", meant={"verify/a": "PASS"}))
    assert not found.passed
    as_json = command.as_json(found)
    assert [as_json[key] for key in ("mutants", "mutants_killed", "odd", "odd_passed")] == [2, 1, 1, 0]
    jsonschema.validate(as_json, {**SCHEMA["$defs"]["selftest"], "$defs": SCHEMA["$defs"]})
    assert built(SelfTest, json.loads(json.dumps(as_json)), "selftest") == found
    alone = selftest_page(found)
    assert "1 of 2 mutants killed" in alone and "&lt;b&gt;something" in alone and "<b>something" not in alone
    text = command.text(found)
    assert "LIVES: verify/a says PASS" in text and "1 of 2 mutants killed" in text


def test_the_matrix_is_part_of_a_report() -> None:
    from tests.suite.sample_run import sample as report_sample

    content = report_sample().to_json()
    without = Report.from_json({key: value for key, value in content.items() if key != "selftests"})
    assert 'id="selftest"' not in page(without)
    content["selftests"] = [plain(sample(kill()))]
    jsonschema.validate(content, SCHEMA)
    assert 'id="selftest"' in page(Report.from_json(content))


# ---------------------------------------------------------------- running


def test_names_are_checked() -> None:
    with pytest.raises(UnknownName, match="similar names: verifier-"):
        select(["verifier-nonsense"])
    mutants, odd = select(["verifier-any-digest", "verifier-terse"])
    assert [mutants[0].name, odd[0].name] == ["verifier-any-digest", "verifier-terse"]


@pytest.mark.slow
def test_a_sample_is_killed(capsys: pytest.CaptureFixture[str]) -> None:
    names = ["any-digest", "verifier-any-round"]  # their patches quote no source
    assert cli.main(["selftest", "--quiet", "--json", "--only", *names]) == 0
    result = json.loads(capsys.readouterr().out)
    assert [result["mutants"], result["mutants_killed"], result["odd"]] == [2, 2, 0]
    assert [each["name"] for each in result["kills"]] == names
    assert all(control["counts"].keys() == {"PASS"} for control in result["controls"])


@pytest.mark.slow
def test_surviving_mutant_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """The unmodified implementation poses as a mutant. Its cases pass, so it survives."""
    harmless = Mutant("none", "nothing", "B-3", "exec", ("cbor/key-twice",), ())
    monkeypatch.setitem(MUTANTS, "none", harmless)
    found = selftest(["none"], version="test", seed=1, jobs=1)
    assert not found.passed
    assert found.kills[0].why_not == "cbor/key-twice says PASS"


@pytest.mark.campaign
def test_every_mutant_is_killed_and_every_odd_node_passes() -> None:
    found = selftest(version="test", seed=1, jobs=4)
    assert {each.name: each.why_not for each in found.kills if not each.killed} == {}
    assert {each.name: each.failed or each.trouble for each in found.odd_nodes if not each.passed} == {}
    assert {each.role: each.failed or each.trouble for each in found.controls if not each.passed} == {}
