"""The sessions of one forward pass draft together, and their drafts compete for its rows."""

from collections import defaultdict
from functools import cache
from itertools import accumulate, product
from math import hypot
from operator import mul

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.simulator.world import SimNode
from dsdpmodels.tm1 import tm1_draft, tm1_target
from dsdproto.node import NodeMachine
from dsdproto.policy.window import best_count
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.verifier import Verifier, VerifierConfig
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from tests.support.simulated_cluster import TARGET, Cluster, contract, hello, offer

CPU, GPU = (0.045, 0.005), (0.010, 0.00015)
"""Seconds to stream the target's weights, and to compute one row. The draft model takes an eighth of each."""
BUSY_CPU = (0.033, 0.0055)
"""Drafts for four users gain about as much as the margin at which they start."""

LOCAL, LAN, WIFI, WAN = "local", 0.0003, 0.003, 0.02


def pass_seconds(device, rows):
    return hypot(device[0], device[1] * rows)


def serve(device, users, drafter, on_pass=lambda leader, sessions: None):
    """Return the simulated seconds of two bursts after one warm-up request, and the sessions of each draft step.

    :param drafter: None, LOCAL, or the one-way delay in seconds of a drafter on another machine of the same kind.
    """
    cluster, steps, prefilled = Cluster(), [], set()
    if users > 8:  # Checking the invariants after each event takes quadratic time.
        cluster.world.observe = lambda node, event: None
    options = f"{TARGET},a=45875,d=1"  # 70% agreement
    target, small = offer(Role.VERIFIER, f"tm-1:{TARGET}"), offer(Role.DRAFTER, f"tm-1:{options}")
    roles = {Role.VERIFIER: Verifier(VerifierConfig(target, max_sessions=2 * users))}
    if drafter is LOCAL:
        roles[Role.DRAFTER] = Drafter(DrafterConfig(small, max_sessions=2 * users))
    machine = NodeMachine(hello("target", [Role.LEADER, *roles], [target, small][: len(roles)]))
    leader = Leader(LeaderConfig(), machine.channel)
    machine.roles = {Role.LEADER: leader, **roles}

    def verify_seconds(work):
        on_pass(leader, len(work.score))
        rows = sum(1 + len(item.tokens) for item in work.score)
        for item in (*work.score, *filter(None, [work.prefill])):
            rows += 0 if item.session in prefilled else len(item.prefix) - 1
            prefilled.add(item.session)
        drafters = [each for session in leader.sessions.values() for each in session.drafters.values()]
        has_device = drafter is not LOCAL or all(each.takes_turns or each.rests for each in drafters)
        return rows and pass_seconds(device, rows) * (1 if has_device else 2)

    def draft_seconds(work):
        steps.extend([len(work.expand)] * bool(work.expand))
        return len(work.expand) and pass_seconds(device, len(work.expand)) / 8

    node = SimNode("target", machine)
    node.run[Role.VERIFIER] = (VerifyExecutor(tm1_target(TARGET)).run, verify_seconds)
    node.run[Role.DRAFTER] = (DraftExecutor(tm1_draft(options)).run, draft_seconds)
    cluster.world.add(node)
    if drafter not in (None, LOCAL):
        cluster.delay = drafter
        cluster.drafter("drafter", 0.7, max_sessions=2 * users)
        cluster.world.nodes["drafter"].run[Role.DRAFTER] = node.run[Role.DRAFTER]
        cluster.delay = 0.001
    times = []
    for burst, count in enumerate((1, users, users)):
        times.append(cluster.world.now)
        requests = [contract((burst, user, *range(30)), max_tokens=64) for user in range(count)]
        sessions = [cluster.open(each) for each in requests]
        for session, request in zip(sessions, requests):
            cluster.finish(session)
            cluster.check(session, request)
    return cluster.world.now - times[1], steps


@cache
def seconds_without_drafts(device, users):
    return serve(device, users, None)[0]


@pytest.mark.parametrize(
    ("device", "users", "drafter", "speedup"),
    [
        (CPU, 1, LOCAL, 1.4),
        (CPU, 4, LOCAL, 1.1),
        (CPU, 4, LAN, 1.1),
        (BUSY_CPU, 4, LOCAL, 1.03),
        (CPU, 8, LOCAL, 0.98),
        (CPU, 8, LAN, 0.98),
        (CPU, 8, WAN, 0.98),
        (GPU, 8, LOCAL, 1.3),
        (GPU, 16, WIFI, 1.15),
        (GPU, 64, LOCAL, 0.98),
        (GPU, 64, LAN, 0.98),
    ],
    ids=lambda value: {CPU: "cpu", BUSY_CPU: "busy-cpu", GPU: "gpu"}.get(value),
)
def test_drafts_never_slow_a_batch_down(device, users, drafter, speedup):
    assert seconds_without_drafts(device, users) / serve(device, users, drafter)[0] >= speedup


@pytest.mark.slow
@pytest.mark.parametrize("users", [1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64])
@pytest.mark.parametrize("drafter", [LOCAL, LAN, WIFI, WAN])
def test_drafts_never_slow_a_gpu_down(users, drafter):
    assert seconds_without_drafts(GPU, users) / serve(GPU, users, drafter)[0] >= 0.98


@pytest.mark.parametrize(("users", "drafter", "per_step"), [(8, LOCAL, 4), (32, LAN, 8)])
def test_one_draft_step_serves_the_whole_batch(users, drafter, per_step):
    _, steps = serve(GPU, users, drafter)
    assert sum(steps) / len(steps) > per_step


@pytest.mark.parametrize(("device", "drafter"), [(CPU, LOCAL), (GPU, WIFI)], ids=["local", "remote"])
def test_a_batch_is_verified_in_one_pass(device, drafter):
    passes = []
    serve(device, 16, drafter, on_pass=lambda leader, sessions: passes.append((len(leader.sessions), sessions)))
    full = [sessions for running, sessions in passes if running == 16]
    assert full.count(16) > 0.8 * len(full) > 20


def test_a_remote_drafter_is_told_the_budget_of_its_batch():
    credits = defaultdict(set)

    def on_pass(leader, _):
        for session in leader.sessions.values():
            if session.rounds > 8:
                credits[len(leader.sessions)] |= {each.last_sent[0] for each in session.drafters.values()}

    serve(GPU, 32, LAN, on_pass)
    # A pass of 64 rows has room for one draft per session.
    assert max(credits[1]) == LeaderConfig().credit and max(credits[32]) == 4


reaches = st.lists(st.floats(0.01, 1.0), max_size=3).map(lambda chances: list(accumulate(chances, mul)))


@given(st.lists(reaches, min_size=1, max_size=4), st.lists(st.floats(0.001, 1.0), min_size=1, max_size=13))
def test_no_other_choice_of_drafts_gives_more_tokens_per_second(sessions, row_costs):
    rounds = list(accumulate(row_costs))

    def speed(counts):
        return sum(1 + sum(own[:count]) for own, count in zip(sessions, counts)) / rounds[sum(counts)]

    choices = [each for each in product(*[range(len(own) + 1) for own in sessions]) if sum(each) < len(rounds)]
    ranked = sorted([reach for own in sessions for reach in own], reverse=True)
    count = best_count(ranked, [0.0] * len(sessions) + rounds, sessions=len(sessions))
    assert (len(sessions) + sum(ranked[:count])) / rounds[count] == pytest.approx(max(map(speed, choices)))
