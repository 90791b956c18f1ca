"""Frozen versions of the specification remain valid, and differences are reported per clause."""

from __future__ import annotations

import json
import re
import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from conformance import cli
from conformance.clauses import Level, known
from conformance.pages import message_table
from conformance.versions import NOW, Version, VersionError, changes, load, names, text
from conformance.versions.frozen import document, freeze
from tests.support.releases import RELEASES, ROOT


@pytest.mark.parametrize("name", names())
def test_code_points_keep_their_meaning(name: str) -> None:
    """Clause R-3, and the promise that ids are permanent."""
    found = changes(load(name), load(NOW))
    assert [line for line in found.numbers if not line.startswith("+")] == []  # Code points are only added.
    assert {clause.id for clause in found.withdrawn} <= {"PL-10"}
    assert [each.id for each in found.meaning if each.is_now < each.was] == []  # No revision number decreases.


def test_there_is_the_version_of_the_first_release() -> None:
    assert names()[0] == "draft-1"
    assert len(load("draft-1").clauses) == 256


def test_draft_names_and_release_versions_are_unambiguous() -> None:
    called = re.search(r"\| maturity \| \*\*draft (\d+)", (ROOT / "SPEC.md").read_text("utf-8"))
    assert called and f"draft-{called[1]}" not in names(), "SPEC.md must not use the name of a frozen draft"
    assert [release.specification for release in RELEASES.values()] == names()
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    assert version not in RELEASES
    listed = re.findall(r"^\| (\d\S+) \| (\S+) \|", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.M)
    assert dict(listed) == {version: "`main`", **{name: release.commit for name, release in RELEASES.items()}}


def test_changes_are_grouped_by_kind() -> None:
    now = load(NOW)
    clauses = dict(now.clauses)
    gone = clauses.pop("V-1")
    clauses["V-4"] = replace(clauses["V-4"], revision=9, text=clauses["V-4"].text + " One more.")
    clauses["V-2"] = replace(clauses["V-2"], text=clauses["V-2"].text.replace("increases", "rises"))
    clauses["V-7"] = replace(clauses["V-7"], level=Level.MAY)
    registry = message_table()
    registry["finish"] = {**registry["finish"], "STOP_TOKEN": 7}
    found = changes(now, Version("next", clauses, registry))
    assert found.withdrawn == [gone] and found.added == []
    assert [(each.id, each.is_now, each.level) for each in found.meaning] == [
        ("V-4", 9, "MUST"),
        ("V-7", 1, "MUST to MAY"),
    ]
    assert found.meaning[0].added == ["One more."] and found.meaning[0].removed == []
    assert [each.id for each in found.words] == ["V-2"] and len(found.words[0].removed) == 1
    assert found.numbers == ["- finish 0: STOP_TOKEN", "+ finish 7: STOP_TOKEN"]
    output = text(found)
    assert "V-4 (MUST, revision" in output and "    + One more." in output and "now to next: 0 new clauses" in output


def test_changes_can_be_filtered_by_role(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["changes", "draft-1", "--json"]) == 0
    everything = json.loads(capsys.readouterr().out)
    assert cli.main(["changes", "draft-1", "--role", "drafter", "--json"]) == 0
    mine = json.loads(capsys.readouterr().out)
    assert {each["id"] for each in mine["meaning"]} < {each["id"] for each in everything["meaning"]}


def test_text_is_compared_and_unknown_version_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec = ROOT / "SPEC.md"
    found = changes(load(str(spec)), load(NOW))
    assert (found.added, found.withdrawn, found.meaning, found.words, found.numbers) == ([], [], [], [], [])
    assert cli.main(["changes", "draft-0"]) == 2
    assert "draft-1" in capsys.readouterr().err
    (tmp_path / "no.md").write_bytes(b"\xff\xfe")
    with pytest.raises(VersionError, match=r"is not a valid SPEC.md"):
        load(str(tmp_path / "no.md"))


def test_a_version_is_frozen_once(tmp_path: Path) -> None:
    path = freeze("made-up", tmp_path)
    content = json.loads(path.read_text("utf-8"))
    assert [each["id"] for each in content["clauses"]] == list(known())
    assert json.loads(document(load(NOW)))["registry"] == json.loads(json.dumps(message_table()))
    with pytest.raises(VersionError, match="frozen already"):
        freeze("made-up", tmp_path)
