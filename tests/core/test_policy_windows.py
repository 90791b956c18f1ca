"""Window policies, which choose how many draft tokens to verify in a round and how long to wait for them.

The closed-form optimum is compared with a search (REFERENCES: Leviathan et al. 2023).
"""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto.policy.windows import (
    Adaptive,
    Arrival,
    Awc,
    AwcState,
    Choice,
    Optimum,
    Round,
    Threshold,
    break_even,
    optimal_window,
    tokens_per_round,
)
from dsdproto.policy.windows import Outlook as PolicyInput
from dsdproto.policy.windows import Sized as FixedWindow


def make_input(nodes: int = 0, **changed: object) -> PolicyInput:
    """Return a policy's input: what the leader knows before a round, with ``nodes`` draft tokens available."""
    fields: dict[str, object] = {
        "reach": [0.8**n for n in range(1, nodes + 1)],  # acceptance probability of each draft
        "seconds": [0.02 + 0.001 * rows for rows in range(nodes + 2)],  # forward pass time by row count
        "overhead": 0.0,
        "price": 0.0,  # seconds by which each row delays other sessions
        "crowd": 0.0,  # other sessions' share of the verifier
        "arrivals": (),
        "drafters": 1,
        "room": 100,  # tokens left to generate
        "elapsed": 0.0,
        "rounds": 3,
        "waited": False,  # whether a wait has timed out in this round
    }
    return PolicyInput(**fields | changed)  # type: ignore[arg-type]


def make_round(verified: int, accepted: int, **changed: object) -> Round:
    return Round(**{"verified": verified, "accepted": accepted, "compute": 0.03, "queue": 0.0, "took": 0.05} | changed)  # type: ignore[arg-type]


@pytest.mark.parametrize(("round_to_token_cost", "size"), [(5, 4), (10, 6), (20, 8), (50, 11), (100, 14)])
def test_the_closed_form_gives_the_known_sizes(round_to_token_cost, size):
    assert optimal_window(0.8, round_to_token_cost, 100) == size


@given(st.floats(0.05, 0.98), st.floats(0.1, 200.0))
def test_the_closed_form_is_the_best_of_all_sizes(acceptance, round_to_token_cost):
    def rate(size: int) -> float:
        return tokens_per_round(acceptance, size) / (round_to_token_cost + size)

    assert rate(optimal_window(acceptance, round_to_token_cost, 400)) == pytest.approx(
        max(map(rate, range(400))), rel=1e-12
    )


@pytest.mark.parametrize("acceptance", [-0.1, 0.0, 1.0, 1.1])
def test_the_closed_form_at_its_ends(acceptance):
    assert optimal_window(acceptance, 10.0, 12) == (0 if acceptance <= 0.0 else 12)
    assert optimal_window(0.8, 0.0, 12) == 0, "drafts cannot help if a round is free"


def test_tokens_per_round():
    assert tokens_per_round(1.0, 4) == 5.0
    assert tokens_per_round(0.0, 4) == 1.0
    assert tokens_per_round(0.8, 4) == pytest.approx(3.3616)


def test_break_even_point():
    rtt = break_even(0.8, 4, verify=0.05, draft=0.01, alone=0.045)
    assert (rtt + 0.05 + 4 * 0.01) / tokens_per_round(0.8, 4) == pytest.approx(0.045)


def test_fixed_window_waits_until_full_or_timeout():
    policy = FixedWindow(4, patience=2.0)  # wait up to 2 s for 4 draft tokens
    assert policy.choose(make_input(2, elapsed=0.5)) == Choice(2, 1.5)  # drafts to verify, seconds to wait
    assert policy.choose(make_input(4)) == policy.choose(make_input(9)) == Choice(4)
    for reason in ({"elapsed": 2.0}, {"waited": True}, {"drafters": 0}):
        assert policy.choose(make_input(2, **reason)) == Choice(2), reason
    assert policy.choose(make_input(2, room=2)) == Choice(2), "the window is capped by the remaining capacity"
    # The configured (credit, window) for drafters is replaced by the policy's own.
    assert policy.limits(48, 8) == (4, 4)
    assert policy.limits(48, 1) == (4, 4)
    assert FixedWindow(4, ahead=8).limits(48, 8) == (12, 4)
    assert FixedWindow(4, ahead=8).limits(48, 1) == (12, 1)
    assert FixedWindow(0).choose(make_input(3)) == Choice(0)


@pytest.mark.parametrize("wrong", [{"size": -1}, {"ahead": -1}, {"patience": 0.0}])
def test_invalid_window_size_is_rejected(wrong):
    with pytest.raises(ValueError, match="window of"):
        FixedWindow(**wrong)


def test_the_threshold_moves_the_size_by_one_within_its_bounds():
    policy = Threshold(4, most=6)
    sizes = []
    for accepted in (1.0,) * 30 + (0.0,) * 40:
        policy.observe(make_round(policy.size, round(accepted * policy.size)))
        sizes.append(policy.size)
    assert max(sizes) == sizes[29] == 6 and sizes[-1] == 1
    assert all(abs(after - before) <= 1 for before, after in itertools.pairwise(sizes))
    before = policy.recent
    policy.observe(make_round(0, 0))
    assert policy.recent == before, "a round without drafts says nothing about them"


def test_optimum_tracks_observations():
    good, bad = Optimum(draft=0.005, fixed=0.02), Optimum(draft=0.005, fixed=0.02)
    for _ in range(200):
        good.observe(make_round(good.size, good.size))
        bad.observe(make_round(bad.size, 0))
    assert good.size > 6 and bad.size <= 1


def test_awc_clamps_and_smooths_the_window_and_can_pause_drafting():
    """The DSD paper's adaptive window controller clamps predictions to 1..12, and smooths them with factor 0.4."""
    prediction = [30.0]
    seen: list[AwcState] = []

    def predict(state: AwcState) -> float:
        seen.append(state)
        return prediction[0]

    policy = Awc(predict=predict, rtt=0.03, rest=3)
    policy.observe(make_round(4, 4))
    assert policy.raw == pytest.approx(4.0 + 0.4 * 8.0) and policy.size == 7
    assert seen[0].rtt == 0.03 and seen[0].size == 4.0
    for _ in range(20):
        policy.observe(make_round(4, 4))
    assert policy.size == 12
    prediction[0] = 0.5
    policy.observe(make_round(4, 0))
    assert policy.size > 1, "one such prediction may be noise"
    policy.observe(make_round(4, 0))
    assert policy.size == 0
    sizes = []
    for _ in range(3):
        policy.observe(make_round(0, 0))
        sizes.append(policy.size)
    assert sizes[:2] == [0, 0] and sizes[2] >= 1, "drafting resumes after the pause"


def test_adaptive_policy_verifies_only_useful_drafts():
    policy = Adaptive()
    free = make_input(6, seconds=[0.02] * 8)
    assert policy.choose(free).count == 6
    expensive = make_input(6, seconds=[0.02 * rows for rows in range(8)])
    assert policy.choose(expensive).count == 0
    assert policy.limits(48, 8) == (48, 8)


def test_the_adaptive_policy_waits_only_where_that_pays():
    policy = Adaptive()
    # Expected proposals: (seconds until arrival, timeout in seconds, expected accepted tokens).
    soon, late = Arrival(0.001, 0.01, 3.0), Arrival(0.5, 1.0, 3.0)
    assert policy.choose(make_input(0, arrivals=(soon,))) == Choice(0, 0.01)
    assert policy.choose(make_input(0, arrivals=(late,))) == Choice(0)
    assert policy.choose(make_input(0, arrivals=(soon,), waited=True)) == Choice(0)
    assert policy.choose(make_input(0, arrivals=(soon,), rounds=0)) == Choice(0)
    assert policy.choose(make_input(0, arrivals=(soon,), crowd=0.9)) == Choice(0)


def test_adaptive_window_shrinks_under_contention():
    policy = Adaptive()
    counts = [policy.choose(make_input(8, price=price)).count for price in (0.0, 0.002, 0.01, 0.1)]
    assert counts == sorted(counts, reverse=True)
    assert counts[0] == 8 and counts[-1] == 0
