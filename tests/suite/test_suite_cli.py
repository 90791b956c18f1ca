"""The `dsdp-conformance` CLI: help, case selection, exit status, output files and usage errors."""

from __future__ import annotations

import io
import json
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from conformance import cli, commands
from conformance.clauses import known
from conformance.report.model import Report
from dsdpsystem._install import install_command
from tests.suite.sample_run import VERDICTS, FakeAdapter, registry, sample


@pytest.fixture
def fake_adapter(monkeypatch: pytest.MonkeyPatch) -> FakeAdapter:
    """Replace the suite's cases and adapter with the synthetic ones."""
    adapter = FakeAdapter()
    monkeypatch.setattr(commands, "_registry", registry)
    monkeypatch.setattr(commands, "_door", lambda options: adapter)
    return adapter


def test_help_guides_a_new_user(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main(["--help"])
    assert caught.value.code == 0
    output = capsys.readouterr().out
    for word in (
        "run",
        "list",
        "vectors",
        "report",
        "compare",
        "issue",
        "--exec",
        "--dial",
        "IMPLEMENTERS.md",
        "levels",
    ):
        assert word in output


@pytest.mark.parametrize("command", ["run", "matrix", "list", "vectors", "report", "compare", "issue"])
def test_each_command_explains_itself(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main([command, "--help"])
    assert caught.value.code == 0
    assert f"dsdp-conformance {command}" in capsys.readouterr().out


def test_examples_in_the_help_parse() -> None:
    """Every line of the help that begins with the program's name is a command line that it takes."""
    lines = [line.strip() for line in (cli.EXAMPLES + cli.RUN_EXAMPLES + cli.MATRIX_EXAMPLES).splitlines()]
    commands_shown = [line.partition("   ")[0] for line in lines if line.startswith("dsdp-conformance ")]
    assert len(commands_shown) > 7
    for line in commands_shown:
        assert cli.parser().parse_args(shlex.split(line)[1:]).command


def test_a_run_writes_every_report(
    fake_adapter: FakeAdapter, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = {kind: tmp_path / f"report.{kind}" for kind in ("json", "html", "junit")}
    args = [word for kind, path in files.items() for word in (f"--{kind}", str(path))]
    args += ["--badges", str(tmp_path / "badges")]
    assert cli.main(["run", "--exec", "./testee", "--seed", "7", *args]) == 1
    made = Report.load(files["json"])
    assert [case.id for case in made.cases] == list(VERDICTS)
    assert made.run.seed == 7
    assert made.run.command.startswith("dsdp-conformance run --exec ./testee --seed 7")
    assert files["html"].read_text("utf-8").startswith("<!doctype html>")
    badges = sorted((tmp_path / "badges").glob("level-*"))
    assert [path.name for path in badges] == [f"level-{level}.svg" for level in (1, 2, 3, 4)]
    assert "DSDP static vectors: failed" in badges[0].read_text("utf-8")
    assert "DSDP core (verifier): failed" in (tmp_path / "badges" / "core.svg").read_text("utf-8")
    assert ElementTree.parse(files["junit"]).getroot().tag == "testsuites"
    output = capsys.readouterr()
    assert "seed 7" in output.err
    assert "level 1" in output.out


def test_example_runs_through_exec(tmp_path: Path) -> None:
    path = tmp_path / "report.json"
    command = shlex.join([sys.executable, "-m", "conformance.examples.python"])
    args = [
        "run",
        "--exec",
        command,
        "--case",
        "prefix",
        "--case",
        "frame",
        "--quiet",
        "--json",
        str(path),
        "--wire",
        "all",
    ]
    assert cli.main(args) == 0
    made = Report.load(path)
    assert made.summary == {"PASS": len(made.cases)}
    assert made.badges[0].state == "partial"
    assert all([entry.direction for entry in case.wire] == ["sent", "received"] for case in made.cases)


def test_the_seed_is_drawn_and_printed(fake_adapter: FakeAdapter, capsys: pytest.CaptureFixture[str]) -> None:
    seeds = set()
    for _ in range(3):
        cli.main(["run", "--exec", "./testee"])
        seeds.add(capsys.readouterr().err.split()[1])
    assert len(seeds) > 1
    assert all(trial is None or str(trial.seed) in seeds for trial in fake_adapter.trials)


def test_expected_failures_do_not_fail_the_run(fake_adapter: FakeAdapter, tmp_path: Path) -> None:
    known_failures = tmp_path / "known.toml"
    known_failures.write_text('["coupled/ties"]\nreason = "issue 12"\n', "utf-8")
    args = ["run", "--exec", "./testee", "--quiet", "--case", "coupled/ties"]
    assert cli.main(args) == 1
    assert cli.main([*args, "--expect", str(known_failures)]) == 0
    assert cli.main(["run", "--exec", "x", "--quiet", "--case", "coupled", "--expect", str(known_failures)]) == 0
    known_failures.write_text('["coupled/greedy"]\nreason = "issue 12"\n', "utf-8")
    assert cli.main(["run", "--exec", "x", "--quiet", "--case", "coupled/greedy", "--expect", str(known_failures)]) == 1


def test_a_role_has_a_badge_of_its_own(fake_adapter: FakeAdapter, tmp_path: Path) -> None:
    path = tmp_path / "report.json"
    cli.main(["run", "--dial", "x:1", "--role", "voter", "--level", "4", "--quiet", "--json", str(path)])
    badges = Report.load(path).badges
    assert [(badge.title, badge.total, badge.available) for badge in badges[2:]] == [
        ("live peer (voter)", 0, 0),
        ("chaos (voter)", 1, 1),
    ]
    cli.main(["run", "--exec", "x", "--case", "prefix", "--quiet", "--json", str(path)])
    assert Report.load(path).badges[0].state == "partial"


def test_fail_fast(fake_adapter: FakeAdapter, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["run", "--exec", "x", "--fail-fast"]) == 1
    assert "stopped after philox/known-answers" in capsys.readouterr().out


def test_an_interrupted_run(fake_adapter: FakeAdapter, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def interrupted(self: FakeAdapter, trial: Any) -> Any:
        raise KeyboardInterrupt

    monkeypatch.setattr(FakeAdapter, "trial", interrupted)
    path = tmp_path / "report.json"
    assert cli.main(["run", "--exec", "x", "--quiet", "--json", str(path)]) == 130
    assert Report.load(path).run.interrupted == "interrupted"


def test_a_dialed_node_is_asked_live_cases_only(fake_adapter: FakeAdapter, capsys: pytest.CaptureFixture[str]) -> None:
    cli.main(["run", "--dial", "127.0.0.1:1", "--role", "verifier", "--quiet"])
    assert {trial.case.id for trial in fake_adapter.trials if trial} == {"verify/truncated", "heartbeat/pong-at-once"}
    fake_adapter.trials.clear()
    cli.main(["run", "--dial", "127.0.0.1:1", "--certificates", "some where", "--quiet", "--case", "verify"])
    assert "--certificates 'some where' --seed" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("args", "wrong"),
    [
        (["--case", "verfy"], "no case matches 'verfy'"),
        (["--section", "99"], "section '99' of SPEC.md has no clauses"),
        (["--clause", "V-999"], "no clause 'V-999'"),
        (["--case", "verify", "--level", "1"], "no case is left"),
        (["--expect", "none.toml"], "No such file"),
        (["--json", "/no/such/place.json"], "No such file"),
    ],
)
def test_usage_errors_are_reported(
    args: list[str], wrong: str, fake_adapter: FakeAdapter, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["run", "--exec", "./testee", "--quiet", *args]) == 2
    assert wrong in capsys.readouterr().err


@pytest.mark.parametrize(
    "args",
    [
        ["run"],
        ["run", "--exec", "x", "--dial", "y"],
        ["run", "--exec", "x", "--patience", "0"],
        ["run", "--exec", "x", "--jobs", "0"],
        ["run", "--exec", "x", "--seed", "-1"],
        ["run", "--exec", "x", "--level", "5"],
        ["run", "--exec", "x", "--role", "leaders"],
        [],
    ],
)
def test_wrong_options_are_refused(args: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        cli.main(args)
    assert caught.value.code == 2
    assert "usage: dsdp-conformance" in capsys.readouterr().err


def test_missing_implementation_is_reported(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert cli.main(["run", "--exec", str(tmp_path / "no-such-program"), "--quiet", "--case", "*"]) == 2
    assert "no-such-program" in capsys.readouterr().err


@pytest.mark.parametrize("missing", ["jinja2", "trio"])
def test_missing_package_is_reported(missing: str) -> None:
    code = f"import sys; sys.modules[{missing!r}] = None; from conformance.__main__ import main; sys.exit(main())"
    done = subprocess.run([sys.executable, "-c", code, "--help"], capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert f"{missing} is not installed: {install_command()}" in done.stderr


@pytest.mark.slow
def test_the_command_runs_as_a_module() -> None:
    args = [sys.executable, "-m", "conformance", "list", "--case", "philox"]
    done = subprocess.run(args, capture_output=True, text=True, check=True)
    assert done.stdout.startswith("level 1: static vectors")


# ---------------------------------------------------------------- list


def test_list_shows_cases(fake_adapter: FakeAdapter, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["list", "--level", "3"]) == 0
    output = capsys.readouterr().out
    assert "level 3: live peer (2 cases)" in output
    assert "verify/truncated" in output
    assert "prefix/empty" not in output


def test_list_as_json(fake_adapter: FakeAdapter, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["list", "--json", "--case", "verify"]) == 0
    (entry,) = json.loads(capsys.readouterr().out)
    assert (entry["id"], entry["rung"], entry["role"], entry["level"]) == ("verify/truncated", 3, "verifier", "MUST")
    assert entry["source"].startswith("tests/suite/sample_run.py:")


def test_list_clauses(fake_adapter: FakeAdapter, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["list", "--clauses", "--section", "14"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) == sum(clause.section.startswith("14.") for clause in known().values())
    assert any(line.split()[:5] == ["V-6", "r1", "MUST", "14.3", "1"] for line in lines)
    assert cli.main(["list", "--clauses", "--json", "--clause", "J-4"]) == 0
    (entry,) = json.loads(capsys.readouterr().out)
    assert "constant time" in entry["text"]
    assert entry["excused"]


def test_list_shows_coverage_per_requirement(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["list", "--clauses", "--clause", "C-5"]) == 0
    second = capsys.readouterr().out.partition("C-5.2")[2].partition("C-5.3")[0]
    assert "CLUSTER_MISMATCH" in second and "takes a HELLO of another cluster: verifier-link/other-cluster" in second


def test_list_uncovered(fake_adapter: FakeAdapter, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["list", "--uncovered"]) == 1
    output = capsys.readouterr().out
    assert "V-7 " in output
    assert "V-6 " not in output
    assert "MUST clauses have neither a case nor an exemption" in output
    assert output.splitlines()[-1].startswith("0 of ") and "requirements of core and quorum" in output


# ---------------------------------------------------------------- vectors


@pytest.mark.slow
def test_vectors_are_listed_printed_and_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["vectors"]) == 0
    listed = capsys.readouterr().out.splitlines()
    counts = {line.split()[0]: int(line.split()[1]) for line in listed}
    assert counts["philox"] > 0
    assert counts.pop("all") == sum(counts.values())
    assert cli.main(["vectors", "philox"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert len(printed) == counts["philox"]
    assert cli.main(["vectors", "--write", str(tmp_path / "out")]) == 0
    written = {path.stem: json.loads(path.read_text("utf-8"))["vectors"] for path in (tmp_path / "out").iterdir()}
    assert {name: len(found) for name, found in written.items()} == counts
    assert written["philox"] == printed
    assert not any("$repeat" in path.read_text("utf-8") for path in (tmp_path / "out").iterdir())


def test_unknown_vectors_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["vectors", "filox"]) == 2
    assert "philox" in capsys.readouterr().err


# ---------------------------------------------------------------- report, compare, issue


def test_a_report_is_rendered_again(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    source, target = tmp_path / "report.json", tmp_path / "again.html"
    sample().save(source)
    assert cli.main(["report", str(source), "--html", str(target), "--junit", str(tmp_path / "again.xml")]) == 1
    assert "rusty-dsdp" in target.read_text("utf-8")
    assert "2 failed" in capsys.readouterr().out


def test_comparing_two_reports(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before, after = tmp_path / "before.json", tmp_path / "after.json"
    sample().save(before)
    content = sample().to_json()
    content["cases"][0]["verdict"] = "FAIL"
    after.write_text(json.dumps(content), "utf-8")
    assert cli.main(["compare", str(before), str(before)]) == 0
    assert cli.main(["compare", str(before), str(after)]) == 1
    assert "new failures (1)" in capsys.readouterr().out
    assert cli.main(["compare", "--json", str(before), str(after)]) == 1
    found = json.loads(capsys.readouterr().out)
    assert found["worse"]
    assert [change["case"] for change in found["new_failures"]] == ["prefix/empty"]
    assert cli.main(["compare", str(before), str(tmp_path / "none.json")]) == 2


def test_issue_creates_credentials_for_both_sides(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "certificates"
    assert cli.main(["issue", str(directory)]) == 0
    output = capsys.readouterr().out
    assert "--dial HOST:PORT" in output
    assert {path.name for path in (directory / "testee").iterdir()} == {"node.key", "node.pem", "authority.pem"}


def test_broken_pipe_is_not_an_error(
    monkeypatch: pytest.MonkeyPatch, fake_adapter: FakeAdapter, tmp_path: Path
) -> None:
    class Gone(io.StringIO):
        def write(self, text: str) -> int:
            raise BrokenPipeError

    file = (tmp_path / "stdout").open("w")
    gone = Gone()
    gone.fileno = file.fileno  # type: ignore[method-assign]
    monkeypatch.setattr(sys, "stdout", gone)
    assert cli.main(["list"]) == 2
    file.close()
