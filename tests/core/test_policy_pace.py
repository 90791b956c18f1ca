"""Drafters rest where the target is faster without them, and are tried again."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.policy.pace import APPEALS, PROBE, SETTLED, TRIAL, Mean, Pace

DRAFTERS = frozenset({3})


@dataclass
class Machine:
    """Gives rounds the times that they have there.

    :param slowed: what a round takes beside a drafter at work, as a multiple of one without.
    :param brings: tokens of a round with drafts.
    """

    slowed: float
    brings: int
    alone: float = 0.02

    def run(self, pace: Pace, rounds: int, crowd: float = 0.0) -> tuple[float, int]:
        """Seconds and tokens."""
        seconds, tokens = 0.0, 0
        for _ in range(rounds):
            # Who was just sent to rest is still at its last forward.
            slowed = self.slowed if pace.still < 1 else 1.0
            took, got = self.alone * slowed, 1 if pace.resting else self.brings
            pace.observe(got, 0 if pace.resting else 4, took, DRAFTERS, self.alone * slowed, crowd)
            seconds, tokens = seconds + took, tokens + got
        return seconds, tokens


@given(st.floats(0.9, 4.0), st.integers(1, 8))
def test_in_the_long_run_never_slower_and_nearly_as_fast_as_the_better_way(slowed: float, brings: int) -> None:
    machine, pace = Machine(slowed, brings), Pace()
    machine.run(pace, 200)
    seconds, tokens = machine.run(pace, 2000)
    drafted, alone = slowed * machine.alone / brings, machine.alone
    assert seconds / tokens <= min(drafted, alone) * 1.07  # Repeated trials of a narrow loss cost up to 6 %.


def test_the_first_trial_of_a_drafter_that_harms_is_short() -> None:
    machine, pace = Machine(slowed=2.0, brings=1), Pace()
    machine.run(pace, 40)
    assert pace.resting
    seconds, tokens = machine.run(pace, 400)
    assert seconds / tokens < 1.06 * machine.alone


def test_a_hard_stretch_of_text_does_not_send_a_good_drafter_away() -> None:
    """In the hard text drafts lose a tenth, which is less than chance does to a trial. Elsewhere they gain a third."""
    hard, pace = Machine(slowed=2.2, brings=2), Pace()
    hard.run(pace, TRIAL + PROBE + TRIAL)
    assert pace.speedup == pytest.approx(0.92, abs=0.02) and not pace.resting
    Machine(slowed=2.2, brings=3).run(pace, 2 * TRIAL)
    assert not pace.resting and pace.appeals == APPEALS
    hard.run(pace, (3 + APPEALS) * TRIAL + PROBE)
    assert pace.resting and pace.judged, "a loss that lasts is believed"


def test_a_drafter_that_helps_beyond_doubt_rests_once() -> None:
    machine, pace = Machine(slowed=1.2, brings=6), Pace()
    rested = 0
    for _ in range(2000):
        machine.run(pace, 1)
        rested += pace.resting
    assert rested == PROBE


def test_the_rounds_in_which_a_drafter_reads_the_prompt_are_not_held_against_it() -> None:
    machine, pace = Machine(slowed=1.5, brings=3), Pace()
    machine.run(pace, 100)
    for _ in range(20):
        pace.begin()
        for _ in range(8):
            pace.observe(1, 0, 2 * machine.alone, DRAFTERS, machine.alone, 0.0)
        for _ in range(30):
            machine.run(pace, 1)
            assert not pace.resting


def test_the_speedup_is_that_of_both_paces() -> None:
    machine, pace = Machine(slowed=1.5, brings=2), Pace()
    assert pace.speedup is None
    machine.run(pace, 60)
    assert pace.speedup == pytest.approx(2 / 1.5, rel=0.01)


def test_sessions_without_drafters_spare_the_probe() -> None:
    machine, pace = Machine(slowed=1.5, brings=2), Pace()
    for _ in range(SETTLED + 1):
        pace.observe(1, 0, machine.alone, frozenset(), machine.alone, 0.0)
    for _ in range(300):
        machine.run(pace, 1)
        assert not pace.resting
    assert pace.speedup == pytest.approx(2 / 1.5, rel=0.01)


def test_a_drafter_that_comes_while_others_rest_is_tried_at_once() -> None:
    machine, pace = Machine(slowed=3.0, brings=1), Pace()
    machine.run(pace, 60)
    assert pace.resting and pace.speedup == pytest.approx(1 / 3, rel=0.01)
    both = DRAFTERS | {4}
    for _ in range(TRIAL + 1):
        pace.observe(4, 6, machine.alone, both, machine.alone, 0.0)
        assert not pace.resting
    assert pace.speedup == pytest.approx(4, rel=0.01)


@pytest.mark.parametrize(("crowd", "alone"), [(0.5, 0.02), (0.0, 0.0005)])
def test_nothing_is_judged_among_others_or_where_a_forward_takes_no_time(crowd: float, alone: float) -> None:
    machine, pace = Machine(slowed=3.0, brings=1, alone=alone), Pace()
    for _ in range(100):
        machine.run(pace, 1, crowd)
        assert not pace.resting


def test_a_speed_up_is_at_most_what_rounds_bring() -> None:
    """The target alone was measured while something else kept it busy."""
    pace = Pace()
    Machine(slowed=1.0, brings=1, alone=0.2).run(pace, TRIAL + PROBE + SETTLED)
    Machine(slowed=1.0, brings=2, alone=0.02).run(pace, 10 * TRIAL)
    assert pace.speedup == pytest.approx(2.0, rel=1e-3)


def test_drafts_bring_no_more_than_a_round_has_tokens() -> None:
    """The target alone was measured while it read somebody's long prompt."""
    pace = Pace(drafted=Mean(0.03, 1.5, 20), alone=Mean(0.2, 1.0, 20))
    assert pace.speedup == 1.5
