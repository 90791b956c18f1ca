"""The real scheduler on simulated home networks: every added machine helps, and none hurts."""

import random
import statistics
import sys
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dsdproto._scheduler.drafter import DrafterEstimate, Pairing
from dsdproto._scheduler.estimates import Duration, Finding, HitRate, MeasuredGain
from dsdproto._scheduler.planner import DraftPlanner
from dsdproto._scheduler.tuning import LATER_ROWS
from dsdproto.effects import LOCAL_NEAR
from dsdproto.policy.routing import ShortestQueue
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader, LeaderConfig, _scheduling, shared_prefixes
from dsdproto.roles.leader._context_limits import is_outgrowing, reachable_position
from dsdproto.roles.leader._followers import on_capacity
from dsdproto.roles.leader._gains import planner_for, speedup_over_local_drafts
from dsdproto.wire.messages import Capacity
from reference_nodes.drafter_status import contributions
from tests.lab.home_network import PASS_S, HomeNetwork, Machine, Request, draw, token_at
from tests.support.samples import sampled

FIRST = Machine()
REQUESTS = [Request(tokens=32)] * 6


def times(machines, requests=REQUESTS, seed=0, verifier=None):
    """Return the seconds that each response takes, and check its tokens."""
    network = HomeNetwork(machines, seed, verifier)
    seconds = [network.ask(request) for request in requests]
    for number, (request, text) in enumerate(zip(requests, network.texts)):
        assert text == [token_at(number, request.prompt + at) for at in range(request.tokens)], f"seed {seed}"
    return seconds


@pytest.fixture(scope="module")
def baseline_s():
    """The time that the first machine alone takes for REQUESTS."""
    return sum(times([FIRST]))


def verifier_of(network, request):
    """Return the index of the machine that computes most rounds of a response."""
    before = [each.counters.verdicts for each in network.verifiers]
    network.ask(request)
    rounds = [each.counters.verdicts - count for each, count in zip(network.verifiers, before)]
    return rounds.index(max(rounds))


# (machine, minimum speedup from adding it). A machine's first arguments are relative speed and RTT in seconds.
# Each load change is (response index, seconds into that response, CPU share left).
SECOND_MACHINE_CASES = {
    "equal": (Machine(rtt=0.0005), 1.05),
    "twice as fast": (Machine(2.0, 0.0005), 1.8),
    "faster, but distant": (Machine(1.4, 0.25), 0.97),
    "1 Mbit/s": (Machine(bits_per_s=1e6), 0.97),
    "only 10% of the CPU available": (Machine(loads=((1, 0.5, 0.1),)), 0.97),
    "faster, then busy": (Machine(1.4, loads=((1, 1.0, 0.1),)), 0.97),
}


@pytest.mark.parametrize("name", SECOND_MACHINE_CASES)
def test_a_second_machine(name, baseline_s):
    second, min_speedup = SECOND_MACHINE_CASES[name]
    assert baseline_s / sum(times([FIRST, second])) >= min_speedup


@pytest.mark.parametrize(("prompt", "after"), [(40, 2.0), (1000, 1.0)], ids=["decoding", "prefilling"])
def test_a_session_leaves_a_machine_that_becomes_slow(prompt, after):
    requests = [Request(prompt, 200)]
    assert times([FIRST, Machine(2.0, loads=((0, after, 0.02),))], requests)[0] < 1.15 * times([FIRST], requests)[0]


def test_work_returns_to_a_machine_that_recovers():
    second = Machine(2.0, loads=((1, 0.0, 0.1), (3, 0.0, 1.0)))
    seconds = times([FIRST, second], REQUESTS * 2)
    assert seconds[2] > 1.8 * seconds[0] and seconds[-1] < 1.2 * seconds[0]


@pytest.mark.usual("0")
@pytest.mark.parametrize("busy_from", [0, 1])
def test_drafting_returns_to_a_machine_that_recovers(busy_from):
    second = Machine(rtt=0.0005, drafts=True, loads=((busy_from, 0.0, 0.05), (3, 0.0, 1.0)))
    network = HomeNetwork([replace(FIRST, drafts=True), second])
    request = Request(tokens=100)
    own, steps = network.nodes["0"].machine.roles[Role.DRAFTER].counters, []
    for _ in range(6):
        network.wait(5.0)  # The idle leader measures its own drafter.
        before = own.forwards
        network.ask(request)
        steps.append(own.forwards - before)
    assert steps[2] > 50 and min(steps[-2:]) < 10, steps


def test_a_drafter_that_was_busy_when_it_joined_is_tried_again():
    """Placement is off, so no speed probe shows the recovery. A machine that only drafts has none either."""
    second = Machine(rtt=0.0005, drafts=True, loads=((0, 0.0, 0.15), (2, 0.0, 1.0)))
    network = HomeNetwork([replace(FIRST, drafts=True), second], verifier=0)
    remote = network.nodes["1"].machine.roles[Role.DRAFTER].counters
    steps = []
    for _ in range(4):
        network.wait(5.0)
        before = remote.forwards
        network.ask(Request(tokens=100))
        steps.append(remote.forwards - before)
    assert steps[1] == 0 and steps[3] > 100, steps


@pytest.mark.parametrize("speeds", [(1.0, 0.11), (0.11, 1.0)], ids=["other", "own"])
def test_a_slow_machine_only_stands_by(speeds):
    """The slow machine runs no more passes than one speed probe takes."""
    network = HomeNetwork([Machine(speed) for speed in speeds])
    network.wait(30.0)
    counters = network.verifiers[speeds.index(0.11)].counters
    probes = counters.verdicts
    network.ask(Request(tokens=32))
    assert counters.verdicts <= probes + len(LATER_ROWS)


def test_load_from_another_leader_diverts_a_session():
    """The leader's local verifier reports two running sessions, so the request goes to the other machine."""
    network = HomeNetwork([FIRST, Machine()])
    network.wait(20.0)
    on_capacity(network.leader, LOCAL_NEAR, Capacity(role=int(Role.VERIFIER), sessions=2, room=6), network.now)
    assert verifier_of(network, Request(tokens=16, pause=2.0)) == 1


def test_a_long_conversation_begins_on_the_faster_machine():
    network = HomeNetwork([FIRST, Machine(1.8, 0.0005)])
    assert verifier_of(network, Request(2000, 16, pause=20.0)) == 1


@pytest.mark.slow
def test_a_paused_drafter_does_not_keep_slow_remote_drafting_on():
    machines, requests = draw(382)
    assert sum(times(machines[:1], requests, 382)) >= 0.95 * sum(times(machines, requests, 382))


def test_a_cached_prefix_is_not_charged_to_the_drafter(monkeypatch):
    network = HomeNetwork([replace(FIRST, drafts=True)])
    monkeypatch.setattr(shared_prefixes, "find", lambda _, session, now: session.held.update({b"verifier": 384}))
    network.ask(Request(400, 16))
    charged = []
    decide = DraftPlanner.decide

    def record(planner, options, *arguments):
        charged.extend(option.unread for option in options)
        return decide(planner, options, *arguments)

    monkeypatch.setattr(DraftPlanner, "decide", record)
    network.ask(Request(400, 16))
    assert charged[0] == 400 - 384


def test_status_does_not_credit_a_remote_drafter_for_easier_text():
    network = HomeNetwork([replace(FIRST, drafts=True), Machine(rtt=0.0005, drafts=True)])
    network.ask(Request(tokens=16))
    verifier = network.leader.links[LOCAL_NEAR]
    for (node, _), pairing in planner_for(network.leader, verifier).pairings.items():
        pairing.drafter.acceptance = HitRate(100 if node == verifier.node_id else 160, 200)
        pairing.gain = MeasuredGain(alone_s=1.3 if node == verifier.node_id else 2.2, seconds=1.0)
        pairing.added = Finding.FASTER
    (remote,) = contributions(network.leader, verifier).values()
    assert remote.speedup < 1.3


@pytest.mark.parametrize(("step_s", "lowest", "highest"), [(0.09, 0.8, 1.1), (0.007, 1.2, 1.42)])
def test_status_credits_another_draft_model_only_with_what_its_costs_explain(step_s, lowest, highest):
    """The costs are those of Granite 8B, where a drafter at 90 ms per step gained nothing but seemed 41% faster."""
    planner = DraftPlanner()
    for rows, seconds in [(1, 0.355), (2, 0.36), (3, 0.369), (4, 0.439), (5, 0.54), (6, 0.64)] * 20:
        planner.forward.observe(rows, seconds)
    own = Pairing(DrafterEstimate(HitRate(126, 200), step=Duration(0.007, 200)))
    own.gain = MeasuredGain(alone_s=1.5, seconds=1.0)
    remote = Pairing(DrafterEstimate(HitRate(164, 200), step=Duration(step_s, 200)))
    remote.gain = MeasuredGain(alone_s=1.5 * 1.41, seconds=1.0)
    planner.pairings[b"verifier", "small"] = own
    speedup, _ = speedup_over_local_drafts(planner, Mock(node_id=b"verifier", heads={}), "large", remote)
    assert lowest < speedup < highest


def test_an_idle_cluster_is_probed_only_once():
    network = HomeNetwork([FIRST, Machine()])
    network.wait(10.0)
    verdicts = [each.counters.verdicts for each in network.verifiers]
    network.wait(86_400.0)
    assert all(verdicts) and [each.counters.verdicts for each in network.verifiers] == verdicts


def test_unresponsive_machine_gets_no_session(baseline_s):
    network = HomeNetwork([FIRST, Machine(3.0)])
    network.nodes["1"].alive = False
    assert sum(map(network.ask, REQUESTS)) < 1.03 * baseline_s
    network.wait(200.0)
    assert not network.leader.probes


def best_fixed(machines, requests, seed):
    """Return the time with the best single verifier in hindsight. It still gets drafts and help with its prefills."""
    tokens = sum(request.tokens for request in requests)
    rounds = {number: PASS_S / each.speed + 0.8 * each.rtt for number, each in enumerate(machines)}
    # Skip the machines that would lose even without any prefill, and with three tokens in each round.
    per_round = 3 if machines[0].drafts else 1
    best = float("inf")
    for number in sorted(rounds, key=rounds.get):
        if tokens / per_round * rounds[number] < best:
            best = min(best, sum(times(machines, requests, seed, number)))
    return best


@pytest.mark.usual("0")
@pytest.mark.parametrize("first", sampled(range(0, 500, 2), *range(0, 100, 2)))
def test_no_random_cluster_is_slower_than_its_first_machine(first):
    for seed in range(first, first + 2):
        machines, requests = draw(seed)
        speedup = sum(times(machines[:1], requests, seed)) / sum(times(machines, requests, seed))
        print(f"seed {seed}: {speedup:.3f}")
        assert speedup >= 0.95, f"seed {seed}"


@pytest.mark.campaign
def test_the_scheduler_is_close_to_the_best_fixed_assignment():
    ratios = [best_fixed(*draw(seed), seed) / sum(times(*draw(seed), seed)) for seed in range(50)]
    print(f"median {statistics.median(ratios):.3f}, lowest {min(ratios):.3f}")
    assert statistics.median(ratios) >= 0.9


@pytest.mark.usual("0")
@pytest.mark.parametrize("seed", range(12))
def test_machines_with_shorter_contexts_shorten_no_response(seed):
    rng = random.Random(seed)
    others = [Machine(rng.uniform(1, 4), context=rng.randint(100, 1000)) for _ in range(rng.randint(1, 2))]
    requests = [Request(rng.randint(20, 600), rng.randint(300, 600))]
    times([Machine(context=1200), *others], requests, seed)  # It checks the whole text.


def test_a_session_starts_on_a_fast_machine_and_moves_before_its_context_is_full():
    network = HomeNetwork([FIRST, Machine(4.0, context=600)])
    network.ask(Request(40, 700))
    slow, fast = (each.counters.verdicts for each in network.verifiers)
    assert len(network.texts[0]) == 700 and min(slow, fast) > 250


def test_a_private_session_starts_where_its_whole_response_fits():
    session = SimpleNamespace(max_followers=0, chain=SimpleNamespace(position=40))
    session.contract = SimpleNamespace(prompt=range(40), max_tokens=5000)
    assert reachable_position(session, 2000, 8000) == 2000 and not is_outgrowing(session, 200)


def test_the_leaders_estimates_per_token_do_not_grow_with_the_users(monkeypatch):
    calls = Mock(side_effect=_scheduling.route_of)
    monkeypatch.setattr(_scheduling, "route_of", calls)

    def per_user(users):
        calls.reset_mock()
        network = HomeNetwork([FIRST, Machine(loads=((1, 1.0, 0.1),)), FIRST])
        network.ask(Request(20, 16), users)
        return calls.call_count / users

    assert per_user(32) < 2 * per_user(8)


@pytest.mark.parametrize(
    ("machines", "users", "share"), [(4, 20, 1 / 1.15), pytest.param(32, 200, 0.8, marks=pytest.mark.slow)]
)
def test_users_of_one_machine_get_the_throughput_of_all(machines, users, share):
    def throughput(machines, users):
        network = HomeNetwork([Machine(rtt=0.0005)] * machines)
        return users / network.ask(Request(20, 24, pause=8.0), users)

    assert throughput(machines, users) >= share * machines * throughput(1, users // machines)


@pytest.mark.slow
def test_the_leaders_work_per_token_does_not_grow_with_the_users(monkeypatch):
    handle = Leader.handle
    lines = [0]

    def count(frame, event, argument):
        lines[0] += 1
        return count

    def traced(*arguments):
        before = sys.gettrace()
        sys.settrace(count)
        try:
            return handle(*arguments)
        finally:
            sys.settrace(before)

    def per_user(users):
        network = HomeNetwork([Machine(8.0)] * 3)
        network.wait(5.0)
        lines[0] = 0
        network.ask(Request(8, 24), users)
        return lines[0] / users

    monkeypatch.setattr(Leader, "handle", traced)
    assert per_user(96) < 1.2 * per_user(12)


@pytest.mark.parametrize(
    ("config", "verifier"), [(LeaderConfig(), 1), (LeaderConfig(router=ShortestQueue()), 0)], ids=["default", "router"]
)
def test_a_leader_without_a_control_plane_finds_the_faster_machine(config, verifier):
    network = HomeNetwork([FIRST, Machine(2.0)])
    network.leader.config = config
    network.leader.preferred = ()
    assert [verifier_of(network, request) for request in REQUESTS][-1] == verifier


def test_verifiers_share_the_estimate_of_a_drafter():
    network = HomeNetwork([FIRST, FIRST, Machine(0.5, drafts=True)])
    network.ask(Request(pause=10.0), users=4)
    first, second = [pairing for each in network.leader.planners.values() for pairing in each.pairings.values()]
    assert first.drafter is second.drafter and first.drafter.acceptance.trials > 0
