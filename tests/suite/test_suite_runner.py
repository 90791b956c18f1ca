"""The conformance runner: how case outcomes map to verdicts, expectations and case selection."""

from __future__ import annotations

import io
import itertools
import random
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

from conformance import expectations
from conformance.case import Case, Registry, case, load
from conformance.case import Rung as SuiteLevel
from conformance.clauses import Level
from conformance.live._kit.harness import LiveHarness
from conformance.report.terminal import TerminalProgress
from conformance.runner import Options, Result, Runner, concluded
from conformance.selection import Selection, SelectionError
from conformance.trial import Trial
from conformance.verdict import Failed, Finding, Gone, Inconclusive, Info, Skipped, Unsupported, Verdict
from dsdproto.errors import LocalError
from dsdproto.registry import Role
from tests.suite.sample_run import EXPECTED, VERDICTS, FakeAdapter, registry


def one_case(check: Any, *, clauses: tuple[str, ...] = ("V-6",), **options: Any) -> Case:
    cases = Registry()
    options.setdefault("rung", SuiteLevel.STATIC)
    case("made/up", "made up", clauses=clauses, registry=cases, **options)(check)
    return cases["made/up"]


def run_one(test_case: Case, adapter: FakeAdapter | None = None, **options: Any) -> Result:
    (result,) = Runner(adapter or FakeAdapter(), Options(seed=1, **options)).run([test_case])
    return result


# ---------------------------------------------------------------- verdicts


def test_every_verdict_comes_from_the_case_that_gives_it() -> None:
    results = Runner(FakeAdapter(), Options(seed=1, expectations=EXPECTED)).run(registry())
    assert {result.case.id: result.outcome.verdict for result in results} == VERDICTS
    assert set(VERDICTS.values()) == set(Verdict)


def test_the_results_are_in_the_order_of_the_cases() -> None:
    cases = list(registry())[::-1]
    assert [result.case for result in Runner(FakeAdapter(), Options(seed=1, jobs=3)).run(cases)] == cases


def test_two_findings_of_one_case_are_both_kept() -> None:
    def check(t: Any) -> None:
        t.trial.failed("V-6", "first", 1, 2)
        raise Failed("V-1", "second", b"\x01", None)

    outcome = run_one(one_case(check)).outcome
    assert outcome.verdict is Verdict.FAIL
    assert outcome.reason == "first"
    assert outcome.findings == [Finding("V-6", "first", "1", "2"), Finding("V-1", "second", "01", "absent")]


def test_a_should_only_warns_unless_a_must_of_another_clause_breaks() -> None:
    def fails_with(clause: str) -> Verdict:
        def check(t: Any) -> None:
            raise Failed(clause, "wrong")

        return run_one(one_case(check, clauses=("D-17",))).outcome.verdict

    assert fails_with("D-17") is Verdict.WARN
    assert fails_with("D-16") is Verdict.WARN
    assert fails_with("E-3") is Verdict.FAIL
    assert fails_with("door") is Verdict.FAIL  # A violation of the adapter's protocol.


def test_should_violation_in_a_must_case_only_warns() -> None:
    def fails_with(*broken: str) -> Verdict:
        def check(t: Any) -> None:
            for clause in broken:
                t.trial.failed(clause, "wrong")

        return run_one(one_case(check, clauses=("D-7", "D-16"))).outcome.verdict

    assert fails_with("D-16") is Verdict.WARN
    assert fails_with("D-7") is Verdict.FAIL
    assert fails_with("D-16", "D-7") is Verdict.FAIL


def test_a_clause_that_does_not_exist_is_our_error() -> None:
    def check(t: Any) -> None:
        raise Failed("V-999", "wrong")

    outcome = run_one(one_case(check)).outcome
    assert outcome.verdict is Verdict.ERROR
    assert "V-999" in outcome.reason


@pytest.mark.parametrize(
    ("raised", "verdict"),
    [
        ([Inconclusive("late"), Failed("V-6", "wrong")], Verdict.FAIL),
        ([Skipped("no"), Inconclusive("late")], Verdict.INCONCLUSIVE),
        ([Info("well"), Unsupported("not here")], Verdict.UNSUPPORTED),
        ([Failed("V-6", "wrong"), KeyError("x")], Verdict.ERROR),
    ],
)
def test_groups_of_exceptions_are_unpacked(raised: list[Exception], verdict: Verdict) -> None:
    """What the tasks of a nursery raise comes in (nested) groups."""
    test_case = one_case(lambda t: None)
    group = ExceptionGroup("outer", [raised[0], ExceptionGroup("inner", raised[1:])])
    assert concluded(test_case, Trial(test_case, seed=1), group).verdict is verdict


def test_an_error_leaves_a_trace() -> None:
    def check(t: Any) -> None:
        raise ZeroDivisionError("division by zero")

    outcome = run_one(one_case(check)).outcome
    assert outcome.reason == "ZeroDivisionError: division by zero"
    assert 'raise ZeroDivisionError("division by zero")' in outcome.trace


def test_cases_unsupported_by_the_adapter_do_not_run() -> None:
    def check(t: Any) -> None:
        raise AssertionError("ran")

    adapter = FakeAdapter(missing={"made/up": Unsupported("no trees")})
    assert run_one(one_case(check), adapter).outcome.verdict is Verdict.UNSUPPORTED
    assert adapter.trials == []


# ---------------------------------------------------------------- happy-path checks around a negative case


@pytest.mark.parametrize("level", [SuiteLevel.STATIC, SuiteLevel.LIVE])
def test_a_negative_case_counts_only_with_a_happy_path_behind_it(level: SuiteLevel) -> None:
    def sync(t: Any) -> None:
        t.trial.note("refused")

    async def live(t: Any) -> None:
        t.trial.note("refused")

    options: dict[str, Any] = {"rung": level, "bracket": True, "role": Role.VERIFIER}
    test_case = one_case(live if level is SuiteLevel.LIVE else sync, **options)
    adapter = FakeAdapter()
    assert run_one(test_case, adapter).outcome.verdict is Verdict.PASS
    assert adapter.happy == ["made/up"]
    outcome = run_one(test_case, FakeAdapter(broken=True)).outcome
    assert outcome.verdict is Verdict.FAIL
    assert outcome.findings[0].clause == "E-3"


def test_without_bracket_there_is_no_happy_path() -> None:
    adapter = FakeAdapter(broken=True)
    assert run_one(one_case(lambda t: None), adapter).outcome.verdict is Verdict.PASS
    assert adapter.happy == []


# ---------------------------------------------------------------- time


def test_a_live_case_that_does_not_end_is_inconclusive() -> None:
    """Run inside of Trio's test clock, where 60 seconds pass at once."""

    async def check(t: Any) -> None:
        await trio.sleep_forever()

    test_case = one_case(check, rung=SuiteLevel.LIVE, role=Role.VERIFIER, timeout=60.0)
    runner = Runner(FakeAdapter(), Options(seed=1, patience=2.0))

    async def main() -> None:
        await runner._all_live([test_case])

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    outcome = runner._results["made/up"].outcome
    assert outcome.verdict is Verdict.INCONCLUSIVE
    assert "120 s" in outcome.notes[0] and "360 s" in outcome.reason


def test_step_timeouts_scale_and_end_with_the_case() -> None:
    now = [0.0]
    test_case = one_case(lambda t: None, timeout=10.0)
    trial = Trial(test_case, seed=1, patience=3.0, clock=lambda: now[0])
    assert trial.seconds() == 15.0
    assert trial.seconds(1) == 3.0
    now[0] = 29.9
    assert trial.seconds(1) == 3.0
    now[0] = 30.0
    with pytest.raises(Inconclusive, match="30 s"):
        trial.seconds(1)


def test_no_more_live_cases_at_a_time_than_jobs() -> None:
    running, peak = 0, 0

    async def check(t: Any) -> None:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        await trio.testing.wait_all_tasks_blocked()
        running -= 1

    cases = Registry()
    for number in range(7):
        case(f"made/case-{number}", "x", clauses=("V-6",), rung=SuiteLevel.LIVE, role=Role.VERIFIER, registry=cases)(
            check
        )
    results = Runner(FakeAdapter(), Options(seed=1, jobs=3)).run(cases)
    assert [result.outcome.verdict for result in results] == [Verdict.PASS] * 7
    assert peak == 3


def test_level_4_starts_when_one_parallel_lane_is_left() -> None:
    cases, ended = Registry(), []

    def add(name: str, rung: SuiteLevel, turns: int, serial: str = "", role: Role = Role.VERIFIER) -> None:
        async def check(t: Any) -> None:
            for _ in range(turns):
                await trio.lowlevel.checkpoint()
            ended.append(name)

        case(f"made/{name}", "x", clauses=("V-6",), rung=rung, role=role, serial=serial, registry=cases)(check)

    add("serial", SuiteLevel.LIVE, 1000, "voters")
    add("first", SuiteLevel.LIVE, 100)
    add("last", SuiteLevel.LIVE, 500, role=Role.LEADER)
    add("chaos", SuiteLevel.CHAOS, 1)
    Runner(FakeAdapter(), Options(seed=1)).run(cases)
    assert ended == ["first", "chaos", "last", "serial"]


# ---------------------------------------------------------------- seeds


def test_randomness_depends_on_seed_and_case_alone() -> None:
    def drawn(seed: int, case_id: str) -> int:
        cases = Registry()
        case(case_id, "x", clauses=("V-6",), rung=SuiteLevel.STATIC, registry=cases)(lambda t: None)
        random.seed(99)
        return Trial(cases[case_id], seed=seed).rng.getrandbits(64)

    assert drawn(1, "made/up") == drawn(1, "made/up")
    assert len({drawn(seed, name) for seed in (1, 2) for name in ("made/up", "made/down")}) == 4


def test_retry_uses_new_sessions() -> None:
    """The implementation may remember the earlier sessions, which had other contracts."""
    test_case = load()["lives/group-1"]
    trials = [Trial(test_case, seed=1, again=again) for again in (False, True)]
    targets = [LiveHarness(trial, cast(Any, None), Role.LEADER, cast(Any, None)) for trial in trials]
    assert len({each.rng.randbytes(16) for each in (*trials, *targets)}) == 4


# ---------------------------------------------------------------- interruptions


def test_an_interrupt_leaves_a_report_of_what_was_done() -> None:
    cases = Registry()

    def interrupted(t: Any) -> None:
        raise KeyboardInterrupt

    for name, check in (("first", lambda t: None), ("second", interrupted), ("third", lambda t: None)):
        case(f"made/{name}", "x", clauses=("V-6",), rung=SuiteLevel.STATIC, registry=cases)(check)
    runner = Runner(FakeAdapter(), Options(seed=1))
    verdicts = [result.outcome.verdict for result in runner.run(cases)]
    assert verdicts == [Verdict.PASS, Verdict.SKIP, Verdict.SKIP]
    assert runner.interrupted == "interrupted"


def test_an_interrupt_among_live_cases_too() -> None:
    async def interrupted(t: Any) -> None:
        raise KeyboardInterrupt

    runner = Runner(FakeAdapter(), Options(seed=1))
    (result,) = runner.run([one_case(interrupted, rung=SuiteLevel.LIVE, role=Role.VERIFIER)])
    assert (result.outcome.verdict, runner.interrupted) == (Verdict.SKIP, "interrupted")


def test_fail_fast_stops_at_the_first_failure() -> None:
    runner = Runner(FakeAdapter(), Options(seed=1, fail_fast=True))
    results = {result.case.id: result.outcome.verdict for result in runner.run(registry())}
    assert results["philox/known-answers"] is Verdict.FAIL
    assert results["verify/truncated"] is Verdict.SKIP
    assert "philox/known-answers" in runner.interrupted


def test_fail_fast_with_concurrent_cases() -> None:
    """Also if a case converts its cancellation into another outcome."""

    async def fails(t: Any) -> None:
        raise Failed("V-6", "wrong")

    async def waits(t: Any) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            try:
                await trio.sleep_forever()
            finally:
                raise Inconclusive("nothing came in time")

    cases = Registry()
    for name, check in (("waits", waits), ("fails", fails)):
        case(f"made/{name}", "x", clauses=("V-6",), rung=SuiteLevel.LIVE, role=Role.VERIFIER, registry=cases)(check)
    runner = Runner(FakeAdapter(), Options(seed=1, jobs=2, fail_fast=True))
    assert [result.outcome.verdict for result in runner.run(cases)] == [Verdict.SKIP, Verdict.FAIL]


def test_dead_implementation_fails_one_case_and_stops_the_run() -> None:
    async def gone(t: Any) -> None:
        raise Gone("nothing answers at 127.0.0.1:7051")

    async def fine(t: Any) -> None:
        t.trial.note("fine")

    cases = Registry()
    for name, check in (("first", fine), ("second", gone), ("third", fine)):
        case(f"made/{name}", "x", clauses=("V-6",), rung=SuiteLevel.LIVE, role=Role.VERIFIER, registry=cases)(check)
    runner = Runner(FakeAdapter(), Options(seed=1))
    assert [r.outcome.verdict for r in runner.run(cases)] == [Verdict.PASS, Verdict.FAIL, Verdict.SKIP]
    assert runner.interrupted == "the implementation has been unreachable since made/second"


# ---------------------------------------------------------------- expectations


def write_expectations(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "known.toml"
    path.write_text(text, "utf-8")
    return path


def test_expectations_are_read(tmp_path: Path) -> None:
    text = '["coupled/ties"]\nverdict = "FAIL"\nreason = "issue 12"\nrevision = 1\n["prefix/empty"]\nreason = "x"\n'
    found = expectations.read(write_expectations(tmp_path, text), registry())
    assert found == {
        "coupled/ties": expectations.Expectation(Verdict.FAIL, "issue 12"),
        "prefix/empty": expectations.Expectation(Verdict.FAIL, "x"),
    }


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        ('["coupled/tie"]\nreason = "x"', "no such case"),
        ('["coupled/ties"]\nverdict = "PASS"\nreason = "x"', "'PASS' cannot be expected"),
        ('["coupled/ties"]\nverdict = "ERROR"\nreason = "x"', "'ERROR' cannot be expected"),
        ('["coupled/ties"]\nverdict = ["FAIL"]\nreason = "x"', "cannot be expected"),
        ('["coupled/ties"]\nverdict = "FAIL"', "`reason` is missing"),
        ('["coupled/ties"]\nreason = "x"\nrevison = 1', "unknown key revison"),
        ('["coupled/ties"]\nreason = "x"\nrevision = 2', "written for revision 2"),
        ('"coupled/ties" = "FAIL"', "expected a table with"),
        ('["nothing/*"]\nreason = "x"', "no such case"),
        ('["D-999"]\nreason = "x"', "no such case or clause"),
        ('["coupled/*"]\nreason = "x"\nrevision = 1', "only to a single case"),
        ('["D-6"]\nreason = "x"\nverdict = "INCONCLUSIVE"', "violates no clause"),
        ("[coupled/ties]", "known.toml"),
    ],
)
def test_a_wrong_expectations_file_is_refused(tmp_path: Path, text: str, wrong: str) -> None:
    with pytest.raises(expectations.ExpectationsError, match=wrong):
        expectations.read(write_expectations(tmp_path, text), registry())


def test_missing_expectations_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(expectations.ExpectationsError, match="No such file"):
        expectations.read(tmp_path / "none.toml", registry())


def test_expectation_does_not_mask_a_different_failure() -> None:
    def check(t: Any) -> None:
        raise Inconclusive("late")

    expected = {"made/up": expectations.Expectation(Verdict.FAIL, "issue 1")}
    assert run_one(one_case(check), expectations=expected).outcome.verdict is Verdict.INCONCLUSIVE


# ---------------------------------------------------------------- selection and registry


@pytest.mark.parametrize(
    ("chosen", "ids"),
    [
        (Selection(ids=("coupled",)), ["coupled/ties", "coupled/greedy"]),
        (Selection(ids=("*/ties", "prefix/*")), ["prefix/empty", "coupled/ties"]),
        (Selection(rungs=(SuiteLevel.CHAOS,)), ["chaos/partition"]),
        (Selection(sections=("17",)), ["philox/known-answers", "coupled/ties", "coupled/greedy"]),
        (Selection(sections=("17.1",)), ["philox/known-answers"]),
        (Selection(sections=("1",), rungs=(SuiteLevel.CHAOS,)), None),
        (Selection(clauses=("D-17",)), ["drafter/fills-the-window"]),
        (Selection(levels=(Level.SHOULD,)), ["drafter/fills-the-window"]),
        (Selection(roles=(Role.VOTER,), rungs=(SuiteLevel.LIVE, SuiteLevel.CHAOS)), ["chaos/partition"]),
        (Selection(ids=("nothing",)), None),
        (Selection(clauses=("V-999",)), None),
    ],
)
def test_selection(chosen: Selection, ids: list[str] | None) -> None:
    if ids is None:
        with pytest.raises(SelectionError):
            chosen.of(registry())
    else:
        assert [case.id for case in chosen.of(registry())] == ids


@pytest.mark.parametrize(
    ("change", "wrong"),
    [
        ({"case_id": "Made/Up"}, "not of the form"),
        ({"case_id": "made-up"}, "not of the form"),
        ({"clauses": ("V-999",)}, "no clause V-999"),
        ({"clauses": ()}, "none given"),
        ({"rung": SuiteLevel.LIVE}, "must name the role"),
        ({"rung": SuiteLevel.LIVE, "role": Role.VOTER}, "plain functions"),
        ({"case_id": "prefix/empty"}, "already used by"),
    ],
)
def test_a_wrong_case_is_refused(change: dict[str, Any], wrong: str) -> None:
    options = {"case_id": "made/up", "title": "x", "clauses": ("V-6",), "rung": SuiteLevel.STATIC, **change}
    with pytest.raises(LocalError, match=wrong):
        case(**options, registry=registry())(lambda t: None)


def test_the_level_is_the_strongest_of_the_clauses() -> None:
    assert one_case(lambda t: None, clauses=("D-17",)).level is Level.SHOULD
    assert one_case(lambda t: None, clauses=("D-17", "D-1")).level is Level.MUST
    assert one_case(lambda t: None, clauses=("D-1",), level=Level.SHOULD).level is Level.SHOULD


def test_the_cases_of_the_suite_load_once() -> None:
    first = [test_case.id for test_case in load()]
    assert first == [test_case.id for test_case in load()]


# ---------------------------------------------------------------- order, limits, progress reports


def live_cases(check: Any, *names: str, **options: Any) -> Registry:
    cases = Registry()
    for name in names:
        case(
            f"made/{name}",
            "x",
            clauses=("V-6",),
            rung=SuiteLevel.LIVE,
            role=Role.VERIFIER,
            registry=cases,
            **options,
        )(check)
    return cases


def test_serial_run_keeps_order_and_retries_immediately() -> None:
    attempts: list[str] = []

    async def check(t: Any) -> None:
        attempts.append(t.trial.case.id)
        if t.trial.case.id == "made/b" and attempts.count("made/b") == 1:
            raise Inconclusive("late")

    runner = Runner(FakeAdapter(), Options(seed=1, jobs=3, one_by_one=True))
    results = runner.run(live_cases(check, "c", "b", "a"))
    assert attempts == ["made/c", "made/b", "made/b", "made/a"]
    assert [result.outcome.verdict for result in results] == [Verdict.PASS] * 3


def test_time_limit_ends_running_and_pending_cases() -> None:
    """The run uses a mock clock that advances on each read."""
    ticks = itertools.count()

    async def hangs(t: Any) -> None:
        await trio.sleep_forever()

    runner = Runner(FakeAdapter(), Options(seed=1, limit=0.05), clock=lambda: next(ticks) / 1000)
    results = runner.run(live_cases(hangs, "a", "b"))
    assert [result.outcome.verdict for result in results] == [Verdict.SKIP] * 2
    assert runner.interrupted == "stopped after 0 s (--limit)"


def test_expired_time_limit_runs_no_case() -> None:
    now = [0.0]

    def slow(t: Any) -> None:
        now[0] += 7.0

    cases = Registry()
    for name in "abc":
        case(f"made/{name}", "x", clauses=("V-6",), rung=SuiteLevel.STATIC, registry=cases)(slow)
    runner = Runner(FakeAdapter(), Options(seed=1, limit=10.0), clock=lambda: now[0])
    assert [result.outcome.verdict for result in runner.run(cases)] == [Verdict.PASS, Verdict.PASS, Verdict.SKIP]
    assert "--limit" in runner.interrupted


def test_progress_is_periodic_without_a_terminal() -> None:
    stream, now = io.StringIO(), [0.0]
    progress = TerminalProgress(stream, colour=False, clock=lambda: now[0])
    cases = list(registry())
    progress.begin(cases)
    progress.started(cases[0])
    now[0] = 5.0
    progress.waiting()
    assert stream.getvalue() == ""
    now[0] = 61.0
    progress.waiting()
    assert stream.getvalue() == f"0 of {len(cases)} cases after 61 s; {cases[0].id} for 61 s\n"
    progress.waiting()
    assert stream.getvalue().count("\n") == 1


def test_role_cases_are_in_implementation_order() -> None:
    found = [case.id for case in Selection(roles=(Role.DRAFTER,)).of(load())]
    families = list(dict.fromkeys(name.partition("/")[0] for name in found))
    assert families[:7] == ["frame", "cbor", "message", "negotiate", "prefix", "drafter", "vocabulary"]
    live = [case for case in map(load().__getitem__, found) if case.rung is SuiteLevel.LIVE]
    before = live[: [case.id for case in live].index("drafter/attached-first")]
    assert before and all(case.family == "drafter-link" and not case.bracket for case in before)
    assert live[-1].waits
