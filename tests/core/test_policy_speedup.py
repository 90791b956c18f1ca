"""The released interfaces to the cost model: draft speedup (`Pace`) and a drafter's marginal gain (`MarginalGain`)."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.policy._draft_speedup import Mean, Pace
from dsdproto.policy._drafter_backoff import MarginalGain

DRAFTERS = frozenset({3})


@dataclass
class Machine:
    """A verifier whose rounds with drafts take `slowed` times as long as those without, and yield `brings` tokens."""

    slowed: float
    brings: int
    alone: float = 0.02

    def run(self, pace: Pace, rounds: int, crowd: float = 0.0) -> tuple[float, int]:
        """Return seconds and tokens."""
        seconds, tokens = 0.0, 0
        for _ in range(rounds):
            # A drafter that was just paused is still at its last forward pass.
            slowed = 1.0 if pace.resting and pace.still else self.slowed
            took, got = self.alone * slowed, 1 if pace.resting else self.brings
            pace.observe(got, 0 if pace.resting else max(self.brings, 4), took, DRAFTERS, self.alone * slowed, crowd)
            seconds, tokens = seconds + took, tokens + got
        return seconds, tokens


@pytest.mark.slow
@given(st.floats(0.9, 4.0), st.integers(1, 8))
def test_speed_converges_to_the_faster_mode(slowed: float, brings: int) -> None:
    machine, pace = Machine(slowed, brings), Pace()
    machine.run(pace, 100)
    seconds, tokens = machine.run(pace, 400)
    drafted, alone = slowed * machine.alone / brings, machine.alone
    assert seconds / tokens <= min(drafted, alone) * 1.05


def test_the_first_trial_of_a_drafter_that_harms_is_short() -> None:
    machine, pace = Machine(slowed=2.0, brings=1), Pace()
    machine.run(pace, 40)
    assert pace.resting and pace.judged
    seconds, tokens = machine.run(pace, 400)
    assert seconds / tokens < 1.03 * machine.alone


def test_a_drafter_that_helps_beyond_doubt_pauses_only_to_time_the_target() -> None:
    machine, pace = Machine(slowed=1.2, brings=6), Pace()
    paused = 0
    for _ in range(500):
        machine.run(pace, 1)
        paused += pace.resting
    assert 0 < paused <= 4


def test_drafter_prefill_is_excluded_from_the_speedup() -> None:
    machine, pace = Machine(slowed=1.5, brings=3), Pace()
    machine.run(pace, 100)
    for _ in range(20):
        pace.begin()
        for _ in range(8):
            pace.observe(1, 0, 2 * machine.alone, DRAFTERS, machine.alone, 0.0)
        for _ in range(30):
            machine.run(pace, 1)
            assert not pace.resting


def test_speedup_is_the_ratio_of_token_rates() -> None:
    machine, pace = Machine(slowed=1.5, brings=2), Pace()
    assert pace.speedup is None
    machine.run(pace, 60)
    assert pace.speedup == pytest.approx(2 / 1.5, rel=0.01)


def test_new_drafter_is_tried_during_backoff() -> None:
    machine, pace = Machine(slowed=3.0, brings=1), Pace()
    machine.run(pace, 60)
    assert pace.resting and pace.speedup == pytest.approx(1 / 3, rel=0.01)
    for _ in range(12):
        pace.observe(4, 6, machine.alone, DRAFTERS | {4}, machine.alone, 0.0)
        assert not pace.resting
    assert pace.speedup == pytest.approx(4, rel=0.01)


@pytest.mark.parametrize(("crowd", "alone"), [(0.5, 0.02), (0.0, 0.0005)])
def test_shared_or_instant_passes_are_not_measured(crowd: float, alone: float) -> None:
    machine, pace = Machine(slowed=3.0, brings=1, alone=alone), Pace()
    for _ in range(100):
        machine.run(pace, 1, crowd)
        assert not pace.resting


def test_speedup_is_capped_at_tokens_per_round() -> None:
    """The target-only baseline was measured during another session's long prefill."""
    pace = Pace(drafted=Mean(0.03, 1.5, 20), alone=Mean(0.2, 1.0, 20))
    assert pace.speedup == 1.5


def test_a_drafter_that_adds_nothing_is_paused_and_tried_again_later() -> None:
    gain = MarginalGain()
    assert not any(gain.observe(number % 2) for number in range(100))
    assert any(gain.observe(0) for _ in range(100))
    gain.sleep()
    paused = 0
    while gain.resting and paused < 1000:
        gain.rested()
        paused += 1
    assert 48 < paused < 1000
