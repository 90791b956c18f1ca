"""Admission control: which sessions run, wait or are preempted, without starvation or thrashing."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

from hypothesis import given, settings
from hypothesis import strategies as st

from dsdproto.policy.admission import IDLE_TIMEOUT_S, Admission, Forecast, Turnover

DRAFT_TREE_TOKENS = 8


@dataclass
class FakeSession:
    """A session as the admission policy sees it. Lengths are in tokens."""

    key: int
    since: float  # arrival time
    prompt: int
    length: int
    """final length, unknown to the policy"""
    most: int
    """requested maximum"""
    grown: int = 0  # tokens generated so far
    idle_since: float | None = None
    displaced: int = 0  # times preempted

    @property
    def size(self) -> int:
        return self.prompt + self.grown + DRAFT_TREE_TOKENS

    @property
    def left(self) -> int:
        return self.most - self.grown


def stream(
    key: int, since: float = 0.0, prompt: int = 10, length: int = 5, most: int = 5, grown: int = 0
) -> FakeSession:
    return FakeSession(key, since, prompt, length, most, grown)


# (arrival time, prompt length, output length, requested tokens beyond that)
streams = st.lists(
    st.tuples(st.floats(0, 50), st.integers(1, 60), st.integers(1, 120), st.integers(0, 400)), min_size=1, max_size=30
)


@given(streams, st.integers(200, 600), st.integers(1, 8))
@settings(max_examples=120, deadline=None)
def test_all_sessions_finish_within_capacity(
    given: list[tuple[float, int, int, int]], positions: int, sessions: int
) -> None:
    """Every admitted session grows by one token per step."""
    admission: Admission[FakeSession] = Admission(sessions, positions)
    arrivals = sorted(
        (FakeSession(i, since, prompt, length, length + more) for i, (since, prompt, length, more) in enumerate(given)),
        key=lambda each: each.since,
    )
    done: list[FakeSession] = []
    now, turns = 0.0, 0
    while len(done) < len(given):
        now, turns = now + 1.0, turns + 1
        assert turns < 10_000, "a session is starved"
        while arrivals and arrivals[0].since <= now:
            admission.arrive(arrivals.pop(0))
        entered, evicted = admission.settle(now)  # Admit and preempt.
        for each in evicted:
            each.displaced += 1
            assert each not in entered or each in admission.waiting or each.key in admission.inside
        assert len(admission.inside) <= sessions  # the admitted sessions
        assert len(admission.inside) == 1 or sum(each.size for each in admission.inside.values()) <= positions
        if admission.waiting:
            assert admission.inside, "capacity is free, but no session is admitted"
            assert [admission.place(each) for each in admission.waiting] == list(range(1, len(admission.waiting) + 1))
            oldest = min((*admission.inside.values(), *admission.waiting), key=lambda each: each.since)
            assert oldest.key in admission.inside, "the oldest is always served"
        for each in list(admission.inside.values()):
            each.grown += 1
            if each.grown == each.length:
                admission.leave(each)
                admission.forecast.ended(each.grown)
                done.append(each)
    assert not admission.inside and not admission.waiting


def test_reservations_prevent_eviction() -> None:
    admission: Admission[FakeSession] = Admission(64, 1000)
    each = [stream(i, i, prompt=100, length=100, most=100) for i in range(8)]
    assert [admission.arrive(one) for one in each] == [True] * 4 + [False] * 4
    for _ in range(100):
        assert admission.settle(1.0) == ([], [])
        for one in admission.inside.values():
            one.grown += 1


def test_idle_sessions_are_evicted_only_for_waiting_ones() -> None:
    admission: Admission[FakeSession] = Admission(2)
    one, two, three = (stream(i, i) for i in range(3))
    assert admission.arrive(one) and admission.arrive(two)
    one.idle_since = 5.0
    assert admission.settle(100.0) == ([], [])
    assert not admission.arrive(three)
    assert admission.settle(5.0 + IDLE_TIMEOUT_S - 0.1) == ([], []) and admission.look_again == 5.0 + IDLE_TIMEOUT_S
    assert admission.settle(5.0 + IDLE_TIMEOUT_S) == ([three], [one])
    assert admission.place(one) == 0 and one.key not in admission.inside


def test_forecast_learns_from_streams_that_ended() -> None:
    forecast, long_stream = Forecast(), stream(0, most=8000)
    assert forecast.growth(long_stream) == 1024 and forecast.growth(stream(0, most=30)) == 30
    for tokens in (200,) * 18 + (5000, 5000):
        forecast.ended(tokens)
    assert forecast.growth(long_stream) == 200
    assert forecast.growth(stream(0, most=8000, grown=190)) == forecast.least


def test_retry_times_are_staggered() -> None:
    turnover = Turnover()
    assert turnover.come_back(20.0, 4) == turnover.least
    for _ in range(20):
        turnover.ended(12.0)
    times = [turnover.come_back(20.0, 4) for _ in range(5)]
    assert all(abs(later - time - 3.0) < 1e-6 for time, later in pairwise(times))
    assert max(turnover.come_back(20.0, 4) for _ in range(10_000)) <= turnover.most
