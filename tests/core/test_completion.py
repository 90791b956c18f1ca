"""The scheduler's estimates, case by case: pass times, routes, prefill plans and measured gains."""

import random
from math import isfinite

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdproto._scheduler.completion import Response, Route, choose_route
from dsdproto._scheduler.drafter import DrafterEstimate, by_model
from dsdproto._scheduler.estimates import Duration, Finding, HitRate, MeasuredGain, Ratio
from dsdproto._scheduler.forward_time import ChunkTime, ForwardTime
from dsdproto._scheduler.pipelining import Helper, HelperCosts, PrefillCosts
from dsdproto._scheduler.planner import DraftPlanner, Mode, Option
from dsdproto._scheduler.speedup import plan_concurrent, plan_sequential

SEED = 7


def pass_s(rows):
    """Return the simulated seconds of a forward pass with this many rows."""
    return max(0.1, 0.025 * rows)


def trained_planner(slowdown=1.0, rtt=0.0, planner=None, rows=(1, 2, 3, 4, 8, 16, 32) * 6):
    planner = planner or DraftPlanner()
    for count in rows:
        planner.observe_round(count, slowdown * pass_s(count), slowdown * pass_s(count) + rtt, 0.0)
    return planner


def route(slowdown=1.0, rtt=0.0, uncached=50, **load):
    """Return a candidate verifier with ``uncached`` tokens to prefill. It is unmeasured if ``slowdown`` is None."""
    return Route(trained_planner(slowdown, rtt) if slowdown else DraftPlanner(), uncached, **load)


@pytest.mark.parametrize(("rows", "seconds"), [(1, 0.1), (4, 0.1), (16, 0.4), (24, 0.6)])
def test_pass_times_are_learned_by_rows(rows, seconds):
    assert trained_planner().forward.seconds(rows) == pytest.approx(seconds, rel=0.12)


@pytest.mark.parametrize(("slow_passes", "seconds"), [(1, 0.1), (3, 1.0)])
def test_one_stall_is_ignored_and_a_new_load_is_followed(slow_passes, seconds):
    assert trained_planner(10, planner=trained_planner(), rows=[1] * slow_passes).forward.single_row == pytest.approx(
        seconds, rel=0.1
    )


@pytest.mark.parametrize("growth", [1.0, 1.5])
def test_growth_with_the_context_is_learned(growth):
    planner = DraftPlanner()
    for context in (0, 2048) * 4:
        planner.forward.set_context(context)
        trained_planner(growth if context else 1.0, planner=planner)
    assert planner.forward.context_factor(2048) == pytest.approx(growth, rel=0.05)
    assert planner.forward.without_context == pytest.approx(0.1, rel=0.1)


DISTRIBUTED_PREFILL = {"uncached": 4000, "shares_prefill": True}
# (default route, other route, index of the expected choice)
ROUTES = {
    "equal": ({}, {}, 0),
    "faster within the margin": ({}, {"slowdown": 0.92}, 0),
    "faster": ({}, {"slowdown": 0.7}, 1),
    "a little faster": ({}, {"slowdown": 0.76}, 1),
    "a little faster, but the measurement is stale": ({}, {"slowdown": 0.76, "age": 60}, 0),
    "faster, but helps with the prefill anyway": (DISTRIBUTED_PREFILL, DISTRIBUTED_PREFILL | {"slowdown": 0.7}, 0),
    "faster but distant": ({}, {"slowdown": 0.7, "rtt": 0.25}, 0),
    "distant, for a long prefill": ({"uncached": 4000}, {"slowdown": 0.5, "rtt": 0.25, "uncached": 4000}, 1),
    "faster without the cached prefix": ({}, {"slowdown": 0.5, "uncached": 2000}, 0),
    "slower with the cached prefix": ({"uncached": 2000}, {"slowdown": 2.0}, 1),
    "default is busy": ({"slowdown": 10}, {"rtt": 0.25}, 1),
    "default has a queue": ({"sessions": 1, "queued": 2000}, {"slowdown": 1.5}, 1),
    "default has a full batch": ({"sessions": 6}, {"slowdown": 1.5}, 1),
    "much slower than the default with two sessions": ({"sessions": 2}, {"slowdown": 5}, 0),
    "unmeasured": ({"slowdown": 50, "sessions": 6}, {"slowdown": None}, 0),
    "default is unmeasured": ({"slowdown": None}, {"slowdown": 0.1}, 0),
    "faster without drafts": ({"drafts": [Option(Mode.TURNS, DrafterEstimate())]}, {"slowdown": 0.7}, 0),
}


@pytest.mark.parametrize("name", ROUTES)
def test_choose_route(name):
    default, other, chosen = ROUTES[name]
    routes = [route(**default), route(**other)]
    assert choose_route(routes, Response(max(each.uncached for each in routes), 64, ForwardTime())) == chosen


def test_an_uncertain_estimate_needs_a_larger_lead():
    routes = [route(), route(0.7)]
    response = Response(50, 64, ForwardTime())
    assert choose_route(routes, response) == 1
    assert routes[1].planner.forward.error < trained_planner(rows=[1]).forward.error
    routes[1].planner.forward.error *= 4
    assert choose_route(routes, response) == 0


def test_a_new_drafter_starts_with_the_acceptance_of_its_model():
    known = {(b"a", "small"): DrafterEstimate(HitRate(180, 200)), (b"a", "other"): DrafterEstimate(HitRate(160, 200))}
    rates = [by_model(known, model, DrafterEstimate()).acceptance.estimate() for model in ("small", "other", "new")]
    assert rates == pytest.approx([0.9, 0.8, 0.7], abs=0.01)


def test_completion_time_adds_prefill_rounds_and_link():
    seconds = route(rtt=0.05, uncached=40).seconds(Response(40, 100, ForwardTime()))
    assert seconds == pytest.approx(40 * 0.025 + 100 * 0.15, rel=0.1)


@pytest.mark.parametrize(("rtt", "min_speedup", "max_speedup"), [(0.001, 1.8, 3.0), (0.3, 1.0, 1.25)])
def test_latency_lowers_the_speedup_of_a_remote_drafter(rtt, min_speedup, max_speedup):
    planner = trained_planner()
    assert (
        min_speedup <= planner.speedup(Option(Mode.REMOTE, DrafterEstimate(rtt=rtt)), planner.rounds()) <= max_speedup
    )


@given(st.lists(st.tuples(st.integers(1, 300), st.floats(1e-6, 4000), st.integers(0, 1 << 18)), min_size=1, max_size=9))
def test_any_reported_times_give_a_usable_estimate(rounds):
    planner = DraftPlanner()
    for rows, seconds, context in rounds:
        planner.forward.set_context(context)
        planner.observe_round(rows, seconds, 0.1, 0.0)
    cost = Route(planner, 100, 2, 300).cost(Response(100, 64, planner.forward))
    assert isfinite(cost) and cost > 0


def chunk_time(seconds=pass_s):
    times = ChunkTime()
    for rows in (1, 2, 32, 8):
        times.observe(rows, seconds(rows))
    return times


@pytest.mark.parametrize("weights_s", [0.1, 0.4])
@pytest.mark.parametrize("rows", [1, 8, 64])
def test_chunk_times_are_bound_by_weights_or_by_rows(weights_s, rows):
    times = chunk_time(lambda rows: max(weights_s, 0.025 * rows))
    assert times.seconds(rows) == pytest.approx(max(weights_s, 0.025 * rows), rel=0.1)


def helper(machine=1, slowdown=1.0, mbit=1000, rtt=0.001):
    """Return a machine that can take over some of the 24 layers of a prefill."""
    return Helper(machine, 0, 24, HelperCosts(Ratio(slowdown, 1.0), Ratio(8.0, mbit * 1e6), rtt))


# (helpers, positions to prefill, cached positions, expected layers per helper)
PREFILLS = {
    "long": ([{}], 2000, 0, [12]),
    "short": ([{}], 40, 0, [12]),
    "too short": ([{}], 9, 0, []),
    "faster helper": ([{"slowdown": 0.5}], 2000, 0, [16]),
    "slower helper": ([{"slowdown": 3}], 2000, 0, [6]),
    "busy helper": ([{"slowdown": 10}], 2000, 0, []),
    "100 Mbit/s": ([{"mbit": 100}], 2000, 0, [12]),
    "1 Mbit/s": ([{"mbit": 1}], 2000, 0, []),
    "distant, short": ([{"rtt": 0.25}], 40, 0, []),
    "distant, long": ([{"rtt": 0.25}], 2000, 0, [12]),
    "mostly cached": ([{}], 500, 2000, [11]),
    "mostly cached, slow link": ([{"mbit": 100}], 60, 2000, []),
    "three machines": ([{}, {"machine": 2}], 2000, 0, [8, 8]),
    "a distant third machine": ([{}, {"machine": 2, "rtt": 0.25}], 60, 0, [12]),
}


@pytest.mark.parametrize("name", PREFILLS)
def test_prefill_plan(name):
    helpers, positions, cached, layers = PREFILLS[name]
    plan = PrefillCosts(chunk_time(), 24, 8192).plan([helper(**each) for each in helpers], positions, cached)
    assert [each.last - each.first for each in (plan.assignments if plan else ())] == layers


def findings(speedup, rounds):
    rng, gain = random.Random(SEED), MeasuredGain()
    for _ in range(rounds):
        gain.observe(rng.choice((1, 2, 3)), 0.1, 0.2 / speedup)
        yield gain.finding


@pytest.mark.parametrize(
    ("speedup", "rounds", "finding"),
    [(2.0, 10, Finding.UNKNOWN), (1.5, 60, Finding.FASTER), (0.9, 400, Finding.NO_GAIN)],
)
def test_a_gain_is_reported_once_it_exceeds_the_noise(speedup, rounds, finding):
    assert [*findings(speedup, rounds)][-1] is finding, f"seed {SEED}"


@pytest.mark.parametrize("speedup", [1.02, 1.08])
def test_noise_does_not_reverse_a_finding(speedup):
    assert len(set(findings(speedup, 5000)) - {Finding.UNKNOWN}) == 1, f"seed {SEED}"


def test_busy_machines_and_slow_links_are_flagged_with_hysteresis():
    planner = trained_planner()
    assert [trained_planner(load, planner=planner).busy for load in (2, 4, 2, 1)] == [False, True, True, False]
    assert [trained_planner(rtt=rtt, planner=planner).slow_link for rtt in (0.08, 0.25, 0.08, 0)] == [0, 1, 1, 0]


def test_a_duration_follows_a_lasting_change_and_drifts_back():
    step = Duration()
    for seconds in [0.01] * 50 + [0.1] * 3:
        step.observe(seconds)
    assert step.seconds == pytest.approx(0.1)
    for _ in range(1000):
        step.age(prior=0.001)
    assert step.seconds == pytest.approx(0.01, rel=0.02)


@pytest.mark.parametrize(("sample", "expected"), [(0.1, 0.01), (0.005, 0.005)])
def test_an_unsettled_duration_drifts_down_to_the_prior(sample, expected):
    step = Duration()
    step.observe(sample)
    for _ in range(1000):
        step.age(prior=0.01)
    assert step.seconds == pytest.approx(expected, rel=0.02)


@pytest.mark.parametrize(
    ("remote", "own", "pooled"),
    [((0, 1), (140, 200), True), ((120, 200), (160, 200), True), ((0, 20), (140, 200), False)],
    ids=["one unlucky draft", "another text", "a broken node"],
)
def test_nodes_with_the_same_draft_model_share_its_acceptance(remote, own, pooled):
    remote, own = DrafterEstimate(HitRate(*remote)), DrafterEstimate(HitRate(*own))
    assert (remote.pooled_with(own).acceptance == own.pooled_with(remote).acceptance) == pooled


def test_a_drafter_that_prepares_every_outcome_costs_no_time():
    rounds = [0.1, 0.11, 0.12, 0.14]
    free = plan_sequential(rounds, [0.7] * 3, 0.0).speedup
    never, sometimes, always = [plan_concurrent(rounds, 0.7, 0.01, 0.005, prepared=p).speedup for p in (0.0, 0.5, 1.0)]
    assert never < sometimes < always == pytest.approx(free)
