"""Which failed conformance cases are retried, and how retries are run and reported. All clocks are mocks."""

from __future__ import annotations

import ast
import gc
import random
from collections.abc import Callable
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

import conformance
from conformance import _retry
from conformance.case import Case, Registry, case, load
from conformance.case import Rung as SuiteLevel
from conformance.door import dial
from conformance.live._generated.lives.leader import LeaderScenario
from conformance.live._kit.final_checks import MAX_FINDINGS, refereed
from conformance.live._kit.joining import Line
from conformance.live._kit.peer import described
from conformance.live._kit.random_scenario import RandomScenario, act, execute_scenario
from conformance.live._kit.sessions import Model, make_session
from conformance.referee.history import Breach, Broken, Observation, Party
from conformance.report.html import headline, page
from conformance.report.make import report
from conformance.report.terminal import summary
from conformance.runner import Options, Result, Runner, concluded
from conformance.trial import Trial
from conformance.verdict import Failed, Finding, Gone, Inconclusive, Silence, Verdict, Wrong, is_timeout
from dsdproto.registry import DismissReason, ErrorCode, Role
from dsdproto.wire.messages import Dismiss, Error, Ping
from tests.suite.sample_run import FakeAdapter

Step = Callable[[Trial], None]


class Harness:
    """Cases with a scripted outcome per attempt, on a clock that only they advance."""

    def __init__(self, **options: Any) -> None:
        self.now = 100.0
        self.options = Options(seed=1, **options)
        self.cases = Registry()
        self.trials: list[Trial] = []

    def add(self, name: str, *attempts: Step, rung: SuiteLevel = SuiteLevel.LIVE) -> Harness:
        """Register a case at the conformance level ``rung``, with one step for each attempt."""

        def run_attempt(t: Any) -> None:
            self.trials.append(t.trial)
            attempts[t.trial.again](t.trial)

        async def live(t: Any) -> None:
            try:
                run_attempt(t)
            finally:
                await trio.lowlevel.checkpoint()  # the loop notices a stall at its next turn

        case(f"made/{name}", "made up", clauses=("V-6",), rung=rung, role=Role.VERIFIER, registry=self.cases)(
            live if rung is SuiteLevel.LIVE else run_attempt
        )
        return self

    def run(self) -> list[Result]:
        self.runner = Runner(FakeAdapter(), self.options, clock=lambda: self.now)
        return self.runner.run(self.cases)

    def stalled(self, step: Step) -> Step:
        def late(trial: Trial) -> None:
            self.now += 3.0
            step(trial)

        return late

    @property
    def order(self) -> list[str]:
        return [trial.case.id.partition("/")[2] for trial in self.trials]


def passes(trial: Trial) -> None:
    trial.note("all is well")


def raises(error: Exception) -> Step:
    def step(trial: Trial) -> None:
        raise error

    return step


TIMES_OUT = raises(Silence("V-6", "nothing came"))
VERIFIER_LOST = Error(code=int(ErrorCode.VERIFIER_LOST), clause="L-4", text="")
INVALID = Error(code=int(ErrorCode.MESSAGE_INVALID), clause="R-5", text="")


def add_referee_finding(trial: Trial) -> None:
    trial.history.append(Finding("V-6", "the referee saw it"))


@pytest.mark.parametrize("level", [SuiteLevel.STATIC, SuiteLevel.LIVE])
def test_retry_uses_a_longer_timeout(level: SuiteLevel) -> None:
    harness = (
        Harness(patience=2.0).add("slow", TIMES_OUT, passes, rung=level).add("mute", TIMES_OUT, TIMES_OUT, rung=level)
    )
    slow, mute = harness.run()
    assert (slow.outcome.verdict, mute.outcome.verdict) == (Verdict.PASS, Verdict.FAIL)
    assert sorted(trial.patience for trial in harness.trials) == [2.0, 2.0, 6.0, 6.0]  # Timeout factors triple.
    assert "nothing came" in slow.again and "nothing came" in mute.outcome.notes[-1]  # The reason for the retry.


@pytest.mark.parametrize("level", [SuiteLevel.STATIC, SuiteLevel.LIVE])
@pytest.mark.parametrize("twice", [False, True])
def test_a_case_that_stays_inconclusive_fails_the_run(level: SuiteLevel, twice: bool) -> None:
    late = raises(Inconclusive("late"))
    harness = Harness().add("late", late, late if twice else passes, rung=level)
    made = report(harness.run(), FakeAdapter().about(), harness.options, started="", seconds=1, command="", platform="")
    assert harness.order == ["late", "late"]
    assert made.passed is not twice
    assert headline(made).startswith("1 inconclusive" if twice else "No failures in 1 judged cases")


def test_the_second_try_waits_for_the_other_cases() -> None:
    harness = Harness().add("a", TIMES_OUT, passes).add("b", passes)
    harness.run()
    assert harness.order == ["a", "b", "a"]


@pytest.mark.parametrize(
    "wrong",
    [
        raises(Wrong("V-10", "another token")),
        raises(Failed("S-17", "another stream")),
        raises(Failed("ROLE-1", "too many drafters")),
        raises(Failed("L-7", "an ERROR", [], [VERIFIER_LOST, INVALID])),
        raises(Wrong("C-11", "it is wrong in any case", "", VERIFIER_LOST)),
        raises(Failed("D-7", "another ERROR", "", described(INVALID)).restated("E-3", "another session")),
        raises(ExceptionGroup("", [Failed("L-4", "it gave up", "", VERIFIER_LOST), Failed("D-13", "attached twice")])),
        lambda trial: trial.expect_code("V-1", "another code", ErrorCode.VERDICT_INVALID, INVALID),
        add_referee_finding,
        lambda trial: trial.failed("E-1", "an ERROR quotes the prompt"),
    ],
)
def test_wrong_content_is_not_retried_after_a_suite_stall(wrong: Step) -> None:
    harness = Harness()
    (result,) = harness.add("race", harness.stalled(wrong), passes).run()
    assert (result.outcome.verdict, result.again) == (Verdict.FAIL, "")


def test_wrong_content_is_not_hidden_behind_a_silence() -> None:
    def both(trial: Trial) -> None:
        add_referee_finding(trial)
        TIMES_OUT(trial)

    (result,) = Harness().add("both", both, passes).run()
    assert result.outcome.verdict is Verdict.FAIL


def suspect_violation(trial, peers):
    node, mock = Party("node", judged=True), Party("mock", judged=False)
    event = Observation(trial.elapsed, trial.referee.link("link", mock, node), node, mock, 0, Ping(sequence=1))
    trial.referee.suspect(event, Broken("ROLE-1", node, "too many drafters"), lambda: True)


def violate_on_another_link(trial, peers):
    peers.append(SimpleNamespace(judge=SimpleNamespace(violation=Wrong("CH-4", "the channel was never opened"))))


def violate_after_many_timeouts(trial, peers):
    trial.referee.breaches += [Breach("H-1", "node", at, "no PING", timed=True) for at in range(MAX_FINDINGS)]
    trial.referee.breaches.append(Breach("S-8", "node", 9.0, "a gap"))


@pytest.mark.parametrize("violate", [suspect_violation, violate_on_another_link, violate_after_many_timeouts])
def test_violation_is_not_retried_when_the_case_also_times_out(violate):
    clock = trio.testing.MockClock(autojump_threshold=0)
    trial = Trial(load()["leader/solo-greedy"], seed=1, clock=clock.current_time)
    peers = []

    async def check():
        async with trio.open_nursery() as nursery, refereed(trial, peers, nursery):
            violate(trial, peers)
            TIMES_OUT(trial)

    with pytest.RaisesGroup(Silence) as raised:
        trio.run(check, clock=clock)
    findings = concluded(trial.case, trial, raised.value).findings
    assert _retry.timing_explanation(trial, raised.value, findings, stall=3.0) == ""


@pytest.mark.parametrize(("timed", "binding"), [(False, True), (True, True), (False, False)])
def test_only_a_binding_violation_ends_the_case(timed, binding):
    clock = trio.testing.MockClock(autojump_threshold=0)
    trial = Trial(load()["leader/solo-greedy"], seed=1, clock=clock.current_time, is_binding=lambda clause: binding)

    async def check():
        async with trio.open_nursery() as nursery, refereed(trial, [], nursery):
            trial.referee.breaches.append(Breach("S-8", "node", 0.0, "a gap", timed=timed))
            await trio.sleep(30)

    with pytest.RaisesGroup(Wrong) if binding and not timed else nullcontext():
        trio.run(check, clock=clock)
    assert [finding.clause for finding in trial.history] == ["S-8"]


@pytest.mark.parametrize(
    ("got", "timed_out"),
    [
        (VERIFIER_LOST, True),
        (described(VERIFIER_LOST), True),
        ([VERIFIER_LOST], True),
        (Dismiss(reason=DismissReason.RESIGNED), True),
        (Dismiss(reason=DismissReason.SESSION_ENDED), False),
        (described(INVALID), False),
        (int(ErrorCode.VERIFIER_LOST), False),  # It may be a token.
        ([], False),
    ],
)
@pytest.mark.parametrize(("slowness", "stalled_s"), [(1.0, 0.0), (4.0, 0.0), (1.0, 1.0)])
def test_node_timeout_is_excused_under_load(got, timed_out, slowness, stalled_s):
    stalled = [7.0]
    trial = Trial(load()["lives/leader-1"], seed=1, stalled=lambda: stalled[0], slowness=lambda: slowness)
    stalled[0] += stalled_s
    excused = timed_out and (slowness, stalled_s) != (1.0, 0.0)
    failed = Failed("L-4", "a session failed", "END", got)
    for error in (failed, failed.restated("L-7", "another session")):
        assert bool(_retry.timing_explanation(trial, error, [error.finding], 0.0)) is excused


@pytest.mark.parametrize(
    ("error", "slowness", "retried"),
    [
        (Failed("Q-33", "another height than the script expects"), 4.0, True),
        (Failed("Q-33", "another height than the script expects"), 1.0, False),
        (Failed("S-17", "another token"), 4.0, False),
        (Wrong("Q-33", "the referee saw a gap"), 4.0, False),
    ],
)
def test_timed_out_mock_excuses_only_the_script_under_load(error, slowness, retried):
    trial = Trial(load()["leader/quorum-voter-returns"], seed=1, slowness=lambda: slowness)
    assert _retry.timing_explanation(trial, error, [error.finding], 0.0) == ""
    trial.delays.append("a voter was told COMPUTE_FAILED")
    assert bool(_retry.timing_explanation(trial, error, [error.finding], 0.0)) is retried
    trial.history.append(error.finding)
    assert _retry.timing_explanation(trial, error, [error.finding], 0.0) == ""


def test_a_join_that_the_suite_sent_slowly_is_a_delay() -> None:
    now = [0.0]

    async def send_all(data: bytes) -> None:
        now[0] += 0.05

    async def receive_some(size: int) -> bytes:
        return b""

    trial = Trial(load()["join-authority/unknown-and-in-pieces"], seed=1, clock=lambda: now[0])
    stream: Any = SimpleNamespace(send_all=send_all, receive_some=receive_some, getpeercert=lambda binary_form: None)
    line = Line("newcomer", trial, stream, object)
    trio.run(line.raw, bytes(220))
    trio.run(line.receive)
    assert trial.delays == [] and not is_timeout(line.ended)
    trio.run(lambda: line.raw(bytes(220), pieces=1))
    assert trial.delays == ["newcomer took 11.0 s to send 220 bytes"]
    trio.run(line.receive)
    assert is_timeout(line.ended)


def test_a_session_that_ends_while_the_suite_connects_is_not_opened_twice() -> None:
    """Its id would be free again. It also must not end before the second OPEN is read."""
    held = []

    async def connect(_: Role) -> object:
        held.append(scenario.verdicts.locked())
        client.over = True
        return peer

    async def nothing(*_: object) -> None:
        await trio.lowlevel.checkpoint()

    peer = SimpleNamespace(alive=nothing, hang_up=nothing)
    client: Any = SimpleNamespace(over=False, closes=False, left=50, stream=SimpleNamespace(peer=peer))
    t: Any = SimpleNamespace(trial=Trial(load()["lives/leader-1"], seed=1), own_model=lambda: None, connect=connect)
    scenario = LeaderScenario(t)
    scenario.clients.append(client)
    assert trio.run(scenario.session_is_opened_twice) is None
    assert held == [True]


def test_timeout_is_not_retried_without_confirm() -> None:
    (result,) = Harness(confirm=False).add("mute", TIMES_OUT, passes).run()
    assert result.outcome.verdict is Verdict.FAIL


def test_always_silent_node_is_not_always_retried() -> None:
    harness = Harness()
    for number in range(_retry.MAX_FAILED_RETRIES + 3):
        harness.add(str(number), TIMES_OUT, TIMES_OUT)
    results = harness.run()
    assert {result.outcome.verdict for result in results} == {Verdict.FAIL}
    assert sum(trial.again for trial in harness.trials) == _retry.MAX_FAILED_RETRIES
    assert "not retried" in results[-1].outcome.notes[-1]


@pytest.mark.parametrize(("first", "fail_fast"), [(TIMES_OUT, True), (raises(Gone("no TLS", timed=True)), False)])
def test_fatal_failure_is_confirmed_first(first: Step, fail_fast: bool) -> None:
    harness = Harness(fail_fast=fail_fast).add("a", first, passes).add("b", first, first).add("c", passes)
    assert [result.outcome.verdict for result in harness.run()] == [Verdict.PASS, Verdict.FAIL, Verdict.SKIP]
    assert harness.order == ["a", "a", "b", "b"] and "made/b" in harness.runner.interrupted


def test_the_reports_name_a_case_that_passed_at_its_second_try() -> None:
    harness = Harness().add("slow", TIMES_OUT, passes)
    made = report(harness.run(), FakeAdapter().about(), harness.options, started="", seconds=1, command="", platform="")
    assert "PASS         made/slow: at first it failed, and a time limit" in summary(made, colour=False)
    assert "retried: at first it failed" in page(made)


def test_timeout_factor_covers_the_first_dial(monkeypatch: pytest.MonkeyPatch) -> None:
    waited = []

    async def ask(_: object, seconds: float) -> None:
        waited.append(seconds)

    monkeypatch.setattr(dial, "ask", ask)
    nowhere: Any = None
    for timeout_factor in (0.5, 1.0, 4.0):
        dial.DialDoor(nowhere, patience=timeout_factor).__enter__()
    assert waited == [10.0, 10.0, 40.0]


# ---------------------------------------------------------------- retrying the same scenario


class Sessions(RandomScenario):
    def __init__(self, t: Any) -> None:
        super().__init__(t.trial)
        self.t = t

    @act(1)
    async def opens(self) -> str:
        session = make_session(self.rng, Model(self.t.vocabulary))
        self.t.ids.append(session.id)
        return f"{len(session.prompt)} tokens, seed {session.contract.sampling.seed}, then {self.rng.random()}"

    @act(1)
    async def waits(self) -> str:
        return f"{self.rng.random()} s"


def run_scenario(test_case: Case, vocabulary: int, **options: Any) -> tuple[list[str], list[bytes]]:
    t = SimpleNamespace(trial=Trial(test_case, seed=1, **options), vocabulary=vocabulary, ids=[])
    trio.run(lambda: execute_scenario(t, kind=Sessions, life=Sessions))
    return t.trial.notes, t.ids


def test_scenario_is_identical_alone_in_a_run_and_on_retry() -> None:
    test_case = load()["lives/leader-1"]
    attempts = [
        run_scenario(test_case, 1028),
        run_scenario(test_case, 1900, again=True),
        run_scenario(test_case, 3000, repeat=1),
    ]
    assert all(notes == attempts[0][0] for notes, _ in attempts)
    ids = [name for _, names in attempts for name in names]
    assert ids and len(set(ids)) == len(ids), "session ids must be unique, because nodes remember them"
    assert run_scenario(test_case, 2000) == attempts[0]


@pytest.mark.parametrize("size", [5, 8, 256, 4096, 151_936])
def test_prompts_stay_within_the_vocabulary(size: int) -> None:
    rng = random.Random(size)
    assert all(4 <= token < size for _ in range(200) for token in Model(size).prompt(rng))


# ---------------------------------------------------------------- cases declare timing-dependent failures


def test_failures_after_waits_are_marked_as_timed() -> None:
    """`raise Failed(...)` directly after `with trio.move_on_after(...)` needs `timed=True`, or must be a Silence."""
    unmarked = []
    for package in ("live", "chaos"):
        for path in (Path(conformance.__file__).parent / package).rglob("*.py"):
            text = path.read_text("utf-8")
            for node in ast.walk(ast.parse(text)) if "move_on_after" in text else ():
                body = getattr(node, "body", None)
                steps = [step for step in body if not isinstance(step, ast.Assign)] if isinstance(body, list) else []
                for wait, after in pairwise(steps):
                    waits = isinstance(wait, ast.With) and "move_on_after" in ast.unparse(wait.items[-1])
                    statement = ast.unparse(after) if waits and isinstance(after, ast.Raise) else ""
                    if statement.startswith("raise Failed(") and "timed=" not in statement:
                        unmarked.append(f"{path.name}:{after.lineno}")
    assert unmarked == []


def test_garbage_collection_is_postponed_only_during_a_retry():
    enabled = []

    def record(trial):
        enabled.append(gc.isenabled())
        TIMES_OUT(trial)

    Harness().add("slow", record, record).run()
    assert enabled == [True, False]
    assert gc.isenabled()
