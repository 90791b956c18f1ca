"""Delays that must not be blamed on the implementation: suite stalls, machine load, concurrent cases and retries."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from conformance import reference
from conformance.case import ALONE, Case, Registry, case
from conformance.case import Rung as SuiteLevel
from conformance.lanes import lanes
from conformance.live._extensions.parameters import ENDLESS, GRAMMAR
from conformance.live._kit.parameters import contract_with
from conformance.live._kit.sessions import WARM, Model, make_session
from conformance.runner import Options, Runner
from conformance.slowness import MOST as MAX_SLOWDOWN
from conformance.slowness import WINDOW as WINDOW_S
from conformance.slowness import Slowness
from conformance.stalls import NOTABLE as MIN_STALL_S
from conformance.stalls import TOLERATED as TOLERATED_STALL_S
from conformance.stalls import StallClock
from conformance.trial import Trial
from conformance.verdict import Failed, Inconclusive, Verdict
from dsdproto.registry import ErrorCode, Role
from tests.suite.sample_run import FakeAdapter


class MockClock:
    """A mock of the wall clock."""

    def __init__(self) -> None:
        self.value = 100.0

    def __call__(self) -> float:
        return self.value


def make_case(check: Any, name: str = "made/up", **options: Any) -> Case:
    cases = Registry()
    options = {"rung": SuiteLevel.LIVE, "role": Role.VERIFIER, **options}
    case(name, "made up", clauses=("V-6",), registry=cases, **options)(check)
    return cases[name]


# ---------------------------------------------------------------- stalls


def test_a_loop_that_wakes_up_late_loses_no_time() -> None:
    now = MockClock()
    clock = StallClock(now)
    clock.start_clock()
    begin = clock.current_time()
    clock.before_io_wait(2.0)
    now.value += 7.0
    clock.after_io_wait(2.0)
    assert clock.current_time() - begin == pytest.approx(2.0 + TOLERATED_STALL_S)
    assert clock.total == pytest.approx(5.0 - TOLERATED_STALL_S)


def test_a_long_turn_counts_as_a_short_one_and_time_never_goes_back() -> None:
    now = MockClock()
    clock = StallClock(now)
    clock.start_clock()
    begin, seen = clock.current_time(), []
    for _ in range(5):
        now.value += 1.0
        seen.append(clock.current_time() - begin)
    clock.before_io_wait(0.0)
    seen.append(clock.current_time() - begin)
    assert seen == sorted(seen)
    assert seen[-1] == pytest.approx(TOLERATED_STALL_S)
    assert clock.worst_since(100.0) >= MIN_STALL_S and clock.worst_since(106.0) == 0.0


def test_stalls_between_two_times_include_the_current_turn():
    now = [0.0]
    clock = StallClock(lambda: now[0])
    clock.before_io_wait(1.0)
    now[0] = 3.0 + TOLERATED_STALL_S  # Two seconds late.
    clock.after_io_wait(1.0)
    now[0] = 4.0 + 2 * TOLERATED_STALL_S
    assert clock.between(0.0, 1.0) == 0.0
    assert clock.between(2.0, 2.5) == pytest.approx(0.5)
    assert clock.between(0.0, now[0]) == pytest.approx(3.0)


def test_timely_wakeup_is_not_a_stall() -> None:
    now = MockClock()
    clock = StallClock(now)
    clock.start_clock()
    for _ in range(100):
        now.value += TOLERATED_STALL_S / 2
        clock.before_io_wait(1.0)
        now.value += 1.0
        clock.after_io_wait(1.0)
    assert clock.total == 0.0


# ---------------------------------------------------------------- a busy machine


def test_factor_compares_wait_time_with_run_time() -> None:
    now, cpu_times = MockClock(), [0.0, 0.0]
    slowness = Slowness(now, lambda: (cpu_times[0], cpu_times[1]))
    assert slowness.factor() == 1.0

    def advance(seconds: float, ran: float, waited: float) -> float:
        now.value += seconds
        cpu_times[0] += ran
        cpu_times[1] += waited
        return slowness.factor()

    assert advance(1.0, 0.5, 0.0) == 1.0
    assert advance(1.0, 0.25, 0.75) == 4.0
    assert advance(1.0, 0.0, 0.0) == 4.0, "an idle interval leaves the factor unchanged"
    assert advance(1.0, 0.01, 0.99) == MAX_SLOWDOWN
    assert advance(WINDOW_S + 1, 0.5, 0.0) == 1.0, "samples outside the window are ignored"


def test_unknown_load_counts_as_idle() -> None:
    now = MockClock()
    slowness = Slowness(now, lambda: None)
    now.value += 10
    assert slowness.factor() == 1.0


def test_limits_grow_with_slowness_and_stalls() -> None:
    now, stalled = MockClock(), [0.0]
    test_case = make_case(_nothing, timeout=10.0)
    trial = Trial(test_case, seed=1, clock=now, stalled=lambda: stalled[0], slowness=lambda: 3.0)
    assert trial.seconds(2.0) == 6.0
    assert trial.limit == 30.0
    now.value += 31.0
    stalled[0] = 5.0
    assert not trial.expired
    now.value += 5.0
    assert trial.expired


# ---------------------------------------------------------------- concurrent cases


async def _nothing(t: Any) -> None:
    t.trial.note("nothing to see")


def test_lanes_separate_conflicting_cases() -> None:
    cases = [
        make_case(_nothing, "made/a"),
        make_case(_nothing, "made/b", waits=10.0),
        make_case(_nothing, "made/c", serial="voters"),
        make_case(_nothing, "made/d", serial=ALONE),
        make_case(_nothing, "made/e", role=Role.LEADER),
        make_case(_nothing, "made/f", serial="voters"),
        make_case(_nothing, "made/g", rung=SuiteLevel.CHAOS),
    ]
    found = [(lane.width, [each.id[-1] for each in lane.cases]) for lane in lanes(cases, 4)]
    assert found == [(4, ["d", "b", "a"]), (1, ["c", "f"]), (4, ["e"]), (4, ["g"])]


# ---------------------------------------------------------------- retries


def run_attempts(*raised: BaseException | None) -> tuple[Verdict, list[str], int]:
    """Verdict, notes and tries of a case that raises these one after the other."""
    tries = 0

    async def check(t: Any) -> None:
        nonlocal tries
        tries += 1
        if (error := raised[tries - 1]) is not None:
            raise error

    (result,) = Runner(FakeAdapter(), Options(seed=1, jobs=4)).run([make_case(check)])
    return result.outcome.verdict, result.outcome.notes, tries


def test_inconclusive_case_is_retried() -> None:
    verdict, notes, tries = run_attempts(Inconclusive("late"), None)
    assert (verdict, tries) == (Verdict.PASS, 2)
    assert "late" in notes[0]
    assert run_attempts(Inconclusive("late"), Inconclusive("late again"))[::2] == (Verdict.INCONCLUSIVE, 2)
    assert run_attempts(Failed("V-6", "wrong"))[::2] == (Verdict.FAIL, 1)


def test_retry_uses_new_sessions() -> None:
    """The implementation remembers the first attempt's sessions, and rejects an id with another group (clause Q-12)."""
    ids: list[bytes] = []

    async def check(t: Any) -> None:
        ids.append(t.trial.rng.randbytes(16))
        if len(ids) == 1:
            raise Inconclusive("late")

    Runner(FakeAdapter(), Options(seed=1, jobs=4)).run([make_case(check)])
    assert len(set(ids)) == 2


def test_failure_during_a_suite_stall_is_retried() -> None:
    now = MockClock()
    tries = 0

    async def check(t: Any) -> None:
        nonlocal tries
        tries += 1
        if tries == 1:
            now.value += 3.0  # simulate a stall of this process
            await trio.sleep(0)
            await trio.lowlevel.checkpoint()
            raise Failed("V-6", "the node gave up on the suite", "VERDICT", ErrorCode.HEARTBEAT_TIMEOUT)

    (result,) = Runner(FakeAdapter(), Options(seed=1), clock=now).run([make_case(check)])
    assert (result.outcome.verdict, tries) == (Verdict.PASS, 2)
    assert "stalled for 3" in result.outcome.notes[0] or "stalled for 2.9" in result.outcome.notes[0]


def test_constrained_stream_does_not_scan_the_vocabulary(monkeypatch):
    """Vocabularies grow during a run, so a late case would stall the suite for seconds, and again in its retry."""
    session = make_session(random.Random(1), Model(4096), **contract_with(ENDLESS, max_tokens=400))
    monkeypatch.setattr(reference, "legal", lambda *args: pytest.fail("scanned the vocabulary"))
    tokens, _ = session.stream()
    assert len(tokens) == 400


@given(st.integers(0, 2**32), st.sampled_from([GRAMMAR, ENDLESS]), st.sampled_from([8, 64]))
def test_constrained_stream_matches_the_full_mask(seed, grammar, vocabulary_size):
    model = Model(vocabulary_size, e=8000)
    session = make_session(random.Random(seed), model, **contract_with(grammar))
    sampling = {"temperature": WARM, "top_k": 0, "top_p": 65536}
    prefix = session.prompt
    for token in session.stream()[0]:
        row = reference.constrained(model.row(prefix), session.legal(prefix))
        assert token == reference.choose(row, sampling, session.contract.sampling.seed, len(prefix))["token"]
        prefix += (token,)
