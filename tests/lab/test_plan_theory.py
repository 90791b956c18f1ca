"""The planning simulator against exact theory: i.i.d. acceptance, constant latencies and no queueing.

Two steps keep the tests fast and precise. First, the simulator takes exactly the rounds (and nearly the time) implied
by its random acceptance sequence. Second, the mean over such sequences matches the closed form. The
slow tests compare the simulator with the closed forms directly.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from dsdplab.simulator.plan import Report, parse, run
from dsdplab.simulator.plan.acceptance import process_of
from dsdplab.simulator.plan.scenario import Iid
from dsdproto.policy.windows import MOST, break_even, optimal_window, tokens_per_round
from tests.lab.theory import (
    ahead_time_in_blocks,
    ahead_time_per_token,
    capacity_gain,
    draft_ahead_course,
    kappa_of,
    rounds_needed,
    synchronous_time_per_token,
)
from tests.support.samples import sampled

TOLERANCE = 0.02
SEQUENCE_LENGTH = 150_000
"""Length of the acceptance sequence whose mean is compared with a closed form."""
RTT_S, DRAFT_S, VERIFY_S = 0.01, 0.005, 0.03


def scenario(acceptance: float, size: int, tokens: int, **overrides: Any) -> dict[str, Any]:
    """One client that drafts for itself, one target, constant times; answers one after the other."""
    table: dict[str, Any] = {
        "name": "theory",
        "policy": "baseline",
        "duration": 1.0,
        "drain": 1e6,
        "device": {
            "gpu": {
                "kind": "affine",
                "base": overrides.get("verify", VERIFY_S),
                "per_row": overrides.get("per_row", 0.0),
            },
            "cpu": {"kind": "affine", "base": overrides.get("draft", DRAFT_S)},
        },
        "group": [
            {"name": "target", "count": 1, "roles": ["leader", "verifier"], "device": "gpu"},
            {"name": "edge", "count": 1, "roles": ["client", "drafter"], "device": "cpu"},
        ],
        "link": [{"between": ["edge", "target"], "rtt": overrides.get("rtt", RTT_S)}],
        "workload": {"kind": "closed", "clients": 1, "prompt": 32, "output": tokens},
        "acceptance": {"default": {"kind": "iid", "rates": [acceptance]}},
        "window": {"kind": "static", "size": size, "ahead": overrides.get("ahead", 0)},
        # A floor below every chain: the window alone decides how many tokens a round has.
        "drafting": {"width": 1, "floor": 1_000_000, "message_nodes": 1},
    }
    return table | {key: value for key, value in overrides.items() if key in ("duration", "drain", "warmup")}


def simulate(acceptance: float, size: int, tokens: int, **overrides: Any) -> Report:
    return run(parse(scenario(acceptance, size, tokens, **overrides)))


@lru_cache(maxsize=8)
def acceptance_sequence(acceptance: float) -> Callable[[int], bool]:
    """Return the acceptance sequence of the simulator's first session, as a predicate on positions."""
    process = process_of(Iid((acceptance,)), "default", 1, Path())
    return [process.rank_at(0, position)[0] == 0 for position in range(SEQUENCE_LENGTH)].__getitem__


def expected_tokens_per_round(acceptance: float, size: int, tokens: int) -> float:
    """Return the tokens per round that the acceptance sequence implies for a response."""
    return tokens / rounds_needed(acceptance_sequence(acceptance), tokens, size)


# ---------------------------------------------------------------- tokens per round

ACCEPTANCES, WINDOW_SIZES = (0.3, 0.6, 0.8, 0.95), (1, 2, 4, 8)


@pytest.mark.usual("0.8")
@pytest.mark.parametrize("acceptance", ACCEPTANCES)
def test_rounds_match_the_acceptance_sequence(acceptance: float) -> None:
    for size in WINDOW_SIZES:
        report = simulate(acceptance, size, 200)
        assert report["speculation.rounds"] == rounds_needed(acceptance_sequence(acceptance), 200, size), size


@pytest.mark.usual("0.8")
@pytest.mark.parametrize("acceptance", ACCEPTANCES)
def test_mean_tokens_per_round_matches_the_closed_form(acceptance: float) -> None:
    for size in WINDOW_SIZES:
        rounds = rounds_needed(acceptance_sequence(acceptance), SEQUENCE_LENGTH, size)
        assert SEQUENCE_LENGTH / rounds == pytest.approx(tokens_per_round(acceptance, size), rel=TOLERANCE / 2), size


@pytest.mark.slow
@pytest.mark.parametrize("case", sampled(product(ACCEPTANCES, WINDOW_SIZES), *zip(ACCEPTANCES, WINDOW_SIZES)), ids=str)
def test_tokens_per_round_are_the_closed_form(case: tuple[float, int]) -> None:
    acceptance, size = case
    # One answer of 1,000 tokens after another.
    seconds = 12_000 * (RTT_S + size * DRAFT_S + VERIFY_S)
    report = simulate(acceptance, size, 1000, duration=seconds, drain=0.0)
    assert report["speculation.rounds"] > 10_000
    assert report["speculation.tokens_per_round"] == pytest.approx(tokens_per_round(acceptance, size), rel=TOLERANCE)


def test_a_window_is_full_however_unlikely_its_drafts() -> None:
    table = scenario(0.3, 4, 100)
    table["drafting"] = {"width": 1}
    report = run(parse(table))
    # All but the last rounds of a response have four drafts, and no wait for drafts times out.
    assert report["speculation.nodes_per_round"] > 3.9
    assert report["latency.itl.max"] < 2 * (RTT_S + 4 * DRAFT_S + VERIFY_S)


@pytest.mark.usual("0.8-4")
@pytest.mark.parametrize(("acceptance", "size"), [(0.6, 2), (0.8, 4), (0.95, 8)])
def test_time_per_token_is_a_round_over_its_tokens(acceptance: float, size: int) -> None:
    report = simulate(acceptance, size, 600, per_row=0.001)
    verify = VERIFY_S + (1 + size) * 0.001
    closed = synchronous_time_per_token(acceptance, size, RTT_S, DRAFT_S, verify)
    # The first round's time is that to the first token.
    rounds = rounds_needed(acceptance_sequence(acceptance), 600, size) - 1
    expected = closed * tokens_per_round(acceptance, size) * rounds / 599
    assert report["latency.tpot.mean"] == pytest.approx(expected, rel=TOLERANCE / 2)


# ---------------------------------------------------------------- the best window

SETTINGS = [
    # acceptance, round trip, draft, base of a forward, per row
    (0.6, 0.01, 0.01, 0.03, 0.0005),
    (0.8, 0.03, 0.005, 0.03, 0.001),
    (0.9, 0.0, 0.008, 0.05, 0.002),
]


def speeds(setting: tuple[float, ...], sizes: list[int], tokens: int) -> dict[int, float]:
    """Return tokens per second by window size, all with the same acceptance sequence."""
    acceptance, rtt, draft, base, per_row = setting
    out = {}
    for size in sizes:
        report = simulate(acceptance, size, tokens, rtt=rtt, draft=draft, verify=base, per_row=per_row)
        out[size] = 1.0 / report["latency.tpot.mean"]
    return out


def closed_form_window(setting: tuple[float, ...], acceptance: float) -> int:
    _, rtt, draft, base, per_row = setting
    return optimal_window(acceptance, kappa_of(rtt, draft, base, per_row))


@pytest.mark.usual("setting2")
@pytest.mark.parametrize("setting", SETTINGS)
def test_closed_form_window_is_a_local_optimum(setting: tuple[float, ...]) -> None:
    best = closed_form_window(setting, setting[0])
    assert 0 < best < MOST
    found = speeds(setting, [max(best - 2, 1), best, best + 2], 500)
    assert found[best] >= (1 - TOLERANCE) * max(found.values()), found


def test_window_is_nothing_where_drafts_cost_more_than_they_bring() -> None:
    setting = (0.3, 0.0, 0.03, 0.03, 0.0)
    assert closed_form_window(setting, 0.3) == 0
    found = speeds(setting, [0, 1, 2], 300)
    assert max(found, key=found.__getitem__) == 0, found


@pytest.mark.slow
@pytest.mark.parametrize("setting", SETTINGS)
def test_window_sweep_peaks_at_the_closed_form(setting: tuple[float, ...]) -> None:
    found = speeds(setting, list(range(1, MOST + 1)), 3000)  # without drafts there is no round trip to wait for
    assert found[closed_form_window(setting, setting[0])] >= (1 - TOLERANCE) * max(found.values()), found


# ---------------------------------------------------------------- break-even


BREAK_EVEN = [(0.8, 3), (0.9, 4), (0.95, 8)]  # (acceptance rate, window size)


def break_even_rtt(acceptance: float, size: int, tokens: int, **overrides: Any) -> float:
    """Return the RTT at which drafting breaks even. Time per token is linear in the RTT."""
    near, far = (simulate(acceptance, size, tokens, rtt=rtt, **overrides)["latency.tpot.mean"] for rtt in (0.0, 0.1))
    return 0.1 * (VERIFY_S - near) / (far - near)


def test_target_alone_takes_a_forward_a_token_however_far_the_client() -> None:
    for rtt in (0.0, 0.1):
        assert simulate(0.8, 0, 60, rtt=rtt)["latency.tpot.mean"] == pytest.approx(VERIFY_S)


@pytest.mark.usual("0.9-4")
@pytest.mark.parametrize(("acceptance", "size"), BREAK_EVEN)
def test_break_even_round_trip_matches_the_acceptance_sequence(acceptance: float, size: int) -> None:
    expected = VERIFY_S * expected_tokens_per_round(acceptance, size, 600) - VERIFY_S - size * DRAFT_S
    assert break_even_rtt(acceptance, size, 600) == pytest.approx(expected, rel=TOLERANCE)


@pytest.mark.usual("0.9-4")
@pytest.mark.parametrize(("acceptance", "size"), BREAK_EVEN)
def test_mean_break_even_matches_the_closed_form(acceptance: float, size: int) -> None:
    expected = VERIFY_S * expected_tokens_per_round(acceptance, size, SEQUENCE_LENGTH) - VERIFY_S - size * DRAFT_S
    assert expected == pytest.approx(break_even(acceptance, size, VERIFY_S, DRAFT_S, VERIFY_S), rel=TOLERANCE)


# ---------------------------------------------------------------- draft-ahead

DRAFT_AHEAD_CASES = [
    # window, round trip, draft, verify: the drafter is slower, the verifier is, both alike; near and far
    (1, 0.023, 0.005, 0.006),
    (2, 0.084, 0.01, 0.022),
    (4, 0.081, 0.005, 0.031),
    (4, 0.021, 0.01, 0.032),
    (8, 0.043, 0.005, 0.031),
]


@pytest.mark.slow
@pytest.mark.parametrize("acceptance", [0.8, 0.95])
def test_draft_ahead_time_matches_the_acceptance_sequence(acceptance: float) -> None:
    for size, rtt, draft, verify in DRAFT_AHEAD_CASES:
        report = simulate(acceptance, size, 300, rtt=rtt, draft=draft, verify=verify, ahead=64)
        course = draft_ahead_course(acceptance_sequence(acceptance), 300, size, rtt, draft, verify)
        assert report["speculation.rounds"] == course.rounds, size
        expected = (course.seconds - (rtt + size * draft + verify)) / 299
        assert report["latency.tpot.mean"] == pytest.approx(expected, rel=TOLERANCE / 4), size


@pytest.mark.slow
def test_mean_blockwise_draft_ahead_matches_the_closed_form() -> None:
    for acceptance in (0.6, 0.8, 0.95):
        for size, rtt, draft, verify in DRAFT_AHEAD_CASES:
            course = draft_ahead_course(acceptance_sequence(acceptance), SEQUENCE_LENGTH, size, rtt, draft, verify)
            expected = ahead_time_in_blocks(acceptance, size, rtt, draft, verify)
            assert course.seconds / SEQUENCE_LENGTH == pytest.approx(expected, rel=TOLERANCE / 2), (acceptance, size)


def test_usual_estimate_of_draft_ahead_holds_where_blocks_are_soon_full() -> None:
    """The effects that max(t_d, t_v/g) + (1 - a)(RTT + t_v) omits have opposite signs."""
    near = ahead_time_in_blocks(0.95, 4, 0.08, 0.005, 0.02)
    assert near == pytest.approx(ahead_time_per_token(0.95, 4, 0.08, 0.005, 0.02), rel=0.03)
    # A large window is seldom full in time: the wrong draft waits for the rest of its block.
    assert ahead_time_in_blocks(0.8, 8, 0.02, 0.01, 0.03) > 1.4 * ahead_time_per_token(0.8, 8, 0.02, 0.01, 0.03)
    # A verdict on one draft brings two tokens.
    assert ahead_time_in_blocks(0.95, 1, 0.02, 0.01, 0.03) < 0.6 * ahead_time_per_token(0.95, 1, 0.02, 0.01, 0.03)


# ---------------------------------------------------------------- capacity


def run_saturated(acceptance: float, size: int, draft: float, verify: float, *, alone: bool) -> Report:
    """Saturate a verifier that runs one session per pass. With ``alone``, it also does the drafting."""
    clients = round(2 * capacity_gain(size, draft, verify)) + 3
    target, edge = ["leader", "verifier"], ["client"]
    (target if alone else edge).append("drafter")
    table = scenario(acceptance, size, 150, draft=draft, verify=verify, rtt=0.0, drain=0.0)
    table["duration"], table["warmup"] = 500 * (verify + size * draft), 50 * (verify + size * draft)
    table["group"] = [
        {"name": "target", "count": 1, "roles": target, "device": "gpu", "drafter_device": "cpu"},
        {"name": "edge", "count": clients, "roles": edge, "device": "cpu"},
    ]
    table["workload"] = {"kind": "closed", "clients": clients, "prompt": 1, "output": 150}
    table["verifying"] = {"max_rows": 1 + size, "max_nodes": size}
    table["drafting"]["sessions_per_job"] = 1
    return run(parse(table))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "draft", "verify"),
    [(2, 0.01, 0.01), *[pytest.param(4, draft, 0.02, marks=pytest.mark.slow) for draft in (0.005, 0.01)]],
)
def test_saturated_verifier_capacity_matches_theory(size: int, draft: float, verify: float) -> None:
    """With one slot and one session per pass there is no batching gain, so the bound is tight."""
    apart, alone = (run_saturated(0.8, size, draft, verify, alone=alone) for alone in (False, True))
    assert apart["verifiers.utilisation"] > 0.99
    # Compare rounds instead of tokens, because the runs reach different positions in their responses.
    rounds = [report["speculation.rounds"] / report["counted.seconds"] for report in (apart, alone)]
    assert rounds[0] / rounds[1] == pytest.approx(capacity_gain(size, draft, verify), rel=TOLERANCE)
