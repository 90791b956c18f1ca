"""Drafting is paused if it is slower than target-only decoding, or if a drafter adds no tokens of its own."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.policy._draft_speedup import Mean, Pace
from dsdproto.policy._drafter_backoff import MarginalGain

DRAFTER_IDS = frozenset({3})


@dataclass
class FakeVerifier:
    """A verifier whose rounds with drafts take `slowdown` times as long as those without, but may yield more tokens."""

    slowdown: float
    tokens_per_round: int
    alone: float = 0.02  # seconds per round without drafts

    def run(self, policy: Pace, rounds: int, contention: float = 0.0) -> tuple[float, int]:
        """Report ``rounds`` rounds to the policy, without drafts while it pauses drafting. Return (seconds, tokens)."""
        seconds, tokens = 0.0, 0
        for _ in range(rounds):
            # The slowdown ends one round into a pause, because the drafter first finishes its forward pass.
            slowdown = 1.0 if policy.resting and policy.still else self.slowdown
            round_s, num_tokens = self.alone * slowdown, 1 if policy.resting else self.tokens_per_round
            policy.observe(
                num_tokens,
                0 if policy.resting else max(self.tokens_per_round, 4),
                round_s,
                DRAFTER_IDS,
                self.alone * slowdown,
                contention,
            )
            seconds, tokens = seconds + round_s, tokens + num_tokens
        return seconds, tokens


@pytest.mark.slow
@given(st.floats(0.9, 4.0), st.integers(1, 8))
def test_speed_converges_to_the_faster_mode(slowdown: float, tokens_per_round: int) -> None:
    verifier, policy = FakeVerifier(slowdown, tokens_per_round), Pace()
    verifier.run(policy, 100)
    seconds, tokens = verifier.run(policy, 400)
    drafted_s, target_only_s = slowdown * verifier.alone / tokens_per_round, verifier.alone
    assert seconds / tokens <= min(drafted_s, target_only_s) * 1.05


def test_harmful_drafter_is_paused_quickly() -> None:
    verifier, policy = FakeVerifier(slowdown=2.0, tokens_per_round=1), Pace()
    verifier.run(policy, 40)
    assert policy.resting and policy.judged  # Paused for being slower, and not just to time the target.
    seconds, tokens = verifier.run(policy, 400)
    assert seconds / tokens < 1.03 * verifier.alone


def test_useful_drafter_pauses_only_to_measure_the_baseline() -> None:
    verifier, policy = FakeVerifier(slowdown=1.2, tokens_per_round=6), Pace()
    paused = 0
    for _ in range(500):
        verifier.run(policy, 1)
        paused += policy.resting
    assert 0 < paused <= 4


def test_drafter_prefill_is_excluded_from_the_speedup() -> None:
    """Each of 20 sessions starts with eight slow rounds without drafts, which must not pause the drafter."""
    verifier, policy = FakeVerifier(slowdown=1.5, tokens_per_round=3), Pace()
    verifier.run(policy, 100)
    for _ in range(20):
        policy.begin()
        for _ in range(8):
            policy.observe(1, 0, 2 * verifier.alone, DRAFTER_IDS, verifier.alone, 0.0)
        for _ in range(30):
            verifier.run(policy, 1)
            assert not policy.resting


def test_speedup_is_the_ratio_of_token_rates() -> None:
    verifier, policy = FakeVerifier(slowdown=1.5, tokens_per_round=2), Pace()
    assert policy.speedup is None
    verifier.run(policy, 60)
    assert policy.speedup == pytest.approx(2 / 1.5, rel=0.01)


def test_new_drafter_is_tried_during_backoff() -> None:
    verifier, policy = FakeVerifier(slowdown=3.0, tokens_per_round=1), Pace()
    verifier.run(policy, 60)
    assert policy.resting and policy.speedup == pytest.approx(1 / 3, rel=0.01)
    for _ in range(12):
        policy.observe(4, 6, verifier.alone, DRAFTER_IDS | {4}, verifier.alone, 0.0)
        assert not policy.resting
    assert policy.speedup == pytest.approx(4, rel=0.01)


@pytest.mark.parametrize(("contention", "alone"), [(0.5, 0.02), (0.0, 0.0005)])
def test_shared_or_instant_passes_are_not_measured(contention: float, alone: float) -> None:
    verifier, policy = FakeVerifier(slowdown=3.0, tokens_per_round=1, alone=alone), Pace()
    for _ in range(100):
        verifier.run(policy, 1, contention)
        assert not policy.resting


def test_speedup_is_capped_at_tokens_per_round() -> None:
    """The target-only baseline was measured during another session's long prefill."""
    policy = Pace(drafted=Mean(0.03, 1.5, 20), alone=Mean(0.2, 1.0, 20))
    assert policy.speedup == 1.5


def test_a_drafter_that_adds_nothing_is_paused_and_tried_again_later() -> None:
    gain = MarginalGain()
    assert not any(gain.observe(number % 2) for number in range(100))
    assert any(gain.observe(0) for _ in range(100))
    gain.sleep()
    paused = 0
    while gain.resting and paused < 1000:
        gain.rested()  # One round passes without the drafter.
        paused += 1
    assert 48 < paused < 1000
