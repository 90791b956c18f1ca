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
class FakeVerifier:
    """A verifier whose rounds with drafts take `slowdown` times as long as those without, but may yield more tokens."""

    slowdown: float
    tokens_per_round: int
    alone: float = 0.02  # seconds per round without drafts

    def run(self, pace: Pace, rounds: int, contention: float = 0.0) -> tuple[float, int]:
        """Report ``rounds`` rounds to the policy, without drafts while it pauses drafting. Return (seconds, tokens)."""
        seconds, tokens = 0.0, 0
        for _ in range(rounds):
            # A drafter that was just paused is still at its last forward pass.
            slowdown = 1.0 if pace.resting and pace.still else self.slowdown
            round_s, num_tokens = self.alone * slowdown, 1 if pace.resting else self.tokens_per_round
            pace.observe(
                num_tokens,
                0 if pace.resting else max(self.tokens_per_round, 4),
                round_s,
                DRAFTERS,
                self.alone * slowdown,
                contention,
            )
            seconds, tokens = seconds + round_s, tokens + num_tokens
        return seconds, tokens


@pytest.mark.slow
@given(st.floats(0.9, 4.0), st.integers(1, 8))
def test_speed_converges_to_the_faster_mode(slowdown: float, tokens_per_round: int) -> None:
    machine, pace = FakeVerifier(slowdown, tokens_per_round), Pace()
    machine.run(pace, 100)
    seconds, tokens = machine.run(pace, 400)
    drafted, alone = slowdown * machine.alone / tokens_per_round, machine.alone
    assert seconds / tokens <= min(drafted, alone) * 1.05


def test_harmful_drafter_is_paused_quickly() -> None:
    machine, pace = FakeVerifier(slowdown=2.0, tokens_per_round=1), Pace()
    machine.run(pace, 40)
    assert pace.resting and pace.judged  # Paused for being slower, and not just to time the target.
    seconds, tokens = machine.run(pace, 400)
    assert seconds / tokens < 1.03 * machine.alone


def test_a_drafter_that_helps_beyond_doubt_pauses_only_to_time_the_target() -> None:
    machine, pace = FakeVerifier(slowdown=1.2, tokens_per_round=6), Pace()
    paused = 0
    for _ in range(500):
        machine.run(pace, 1)
        paused += pace.resting
    assert 0 < paused <= 4


def test_drafter_prefill_is_excluded_from_the_speedup() -> None:
    machine, pace = FakeVerifier(slowdown=1.5, tokens_per_round=3), Pace()
    machine.run(pace, 100)
    for _ in range(20):
        pace.begin()
        for _ in range(8):
            pace.observe(1, 0, 2 * machine.alone, DRAFTERS, machine.alone, 0.0)
        for _ in range(30):
            machine.run(pace, 1)
            assert not pace.resting


def test_speedup_is_the_ratio_of_token_rates() -> None:
    machine, pace = FakeVerifier(slowdown=1.5, tokens_per_round=2), Pace()
    assert pace.speedup is None
    machine.run(pace, 60)
    assert pace.speedup == pytest.approx(2 / 1.5, rel=0.01)


def test_new_drafter_is_tried_during_backoff() -> None:
    machine, pace = FakeVerifier(slowdown=3.0, tokens_per_round=1), Pace()
    machine.run(pace, 60)
    assert pace.resting and pace.speedup == pytest.approx(1 / 3, rel=0.01)
    for _ in range(12):
        pace.observe(4, 6, machine.alone, DRAFTERS | {4}, machine.alone, 0.0)
        assert not pace.resting
    assert pace.speedup == pytest.approx(4, rel=0.01)


@pytest.mark.parametrize(("contention", "alone"), [(0.5, 0.02), (0.0, 0.0005)])
def test_shared_or_instant_passes_are_not_measured(contention: float, alone: float) -> None:
    machine, pace = FakeVerifier(slowdown=3.0, tokens_per_round=1, alone=alone), Pace()
    for _ in range(100):
        machine.run(pace, 1, contention)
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
