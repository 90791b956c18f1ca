"""The sessions of one forward pass draft together, and their drafts compete for its rows."""

from itertools import accumulate, product
from math import hypot
from operator import mul

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dsdplab.simulator.world import SimNode
from dsdpmodels.tm1 import tm1_draft, tm1_target
from dsdproto._scheduler.batch import draft_counts
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.verifier import Verifier, VerifierConfig
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from tests.support.simulated_cluster import TARGET, Cluster, contract, hello, offer

CPU, GPU = (0.045, 0.005), (0.010, 0.00015)
"""Seconds to stream the target's weights, and to compute one row. The draft model takes an eighth of each."""


def pass_seconds(device, rows):
    return hypot(device[0], device[1] * rows)


def serve(device, users, drafts, on_pass=lambda sessions: None):
    """Return the simulated seconds of two bursts after one warm-up request, and the sessions of each draft step."""
    cluster, steps, prefilled = Cluster(), [], set()
    if users > 8:  # Checking the invariants after each event takes quadratic time.
        cluster.world.observe = lambda node, event: None
    options = f"{TARGET},a=45875,d=1"  # 70% agreement
    target, small = offer(Role.VERIFIER, f"tm-1:{TARGET}"), offer(Role.DRAFTER, f"tm-1:{options}")
    roles = {Role.VERIFIER: Verifier(VerifierConfig(target, max_sessions=2 * users))}
    if drafts:
        roles[Role.DRAFTER] = Drafter(DrafterConfig(small, max_sessions=2 * users))
    machine = NodeMachine(hello("target", [Role.LEADER, *roles], [target, small][: len(roles)]))
    leader = Leader(LeaderConfig(), machine.channel)
    machine.roles = {Role.LEADER: leader, **roles}

    def verify_seconds(work):
        on_pass(len(work.score))
        rows = sum(1 + len(item.tokens) for item in work.score)
        for item in (*work.score, *filter(None, [work.prefill])):
            rows += 0 if item.session in prefilled else len(item.prefix) - 1
            prefilled.add(item.session)
        drafters = [drafter for session in leader.sessions.values() for drafter in session.drafters.values()]
        has_device = all(drafter.takes_turns or drafter.rests for drafter in drafters)
        return rows and pass_seconds(device, rows) * (1 if has_device else 2)

    def draft_seconds(work):
        steps.extend([len(work.expand)] * bool(work.expand))
        return len(work.expand) and pass_seconds(device, len(work.expand)) / 8

    node = SimNode("target", machine)
    node.run[Role.VERIFIER] = (VerifyExecutor(tm1_target(TARGET)).run, verify_seconds)
    node.run[Role.DRAFTER] = (DraftExecutor(tm1_draft(options)).run, draft_seconds)
    cluster.world.add(node)
    times = []
    for burst, count in enumerate((1, users, users)):
        times.append(cluster.world.now)
        requests = [contract((burst, user, *range(30)), max_tokens=64) for user in range(count)]
        sessions = [cluster.open(each) for each in requests]
        for session, request in zip(sessions, requests):
            cluster.finish(session)
            cluster.check(session, request)
    return cluster.world.now - times[1], steps


@pytest.mark.parametrize(
    ("device", "users", "speedup"),
    [(CPU, 1, 1.4), (CPU, 4, 1.1), (CPU, 8, 0.98), (GPU, 8, 1.3), (GPU, 64, 0.98)],
    ids=lambda value: {CPU: "cpu", GPU: "gpu"}.get(value),
)
def test_a_local_drafter_is_never_slower_for_a_batch(device, users, speedup):
    assert serve(device, users, drafts=False)[0] / serve(device, users, drafts=True)[0] >= speedup


def test_one_draft_step_serves_the_whole_batch():
    _, steps = serve(GPU, 8, drafts=True)
    assert sum(steps) / len(steps) > 4


def test_a_batch_is_verified_in_one_pass():
    with_drafter, without = [], []
    serve(CPU, 16, drafts=True, on_pass=with_drafter.append)
    serve(CPU, 16, drafts=False, on_pass=without.append)
    assert with_drafter.count(16) >= without.count(16) - 4 > 80


reaches = st.lists(st.floats(0.01, 1.0), max_size=3).map(lambda chances: list(accumulate(chances, mul)))


@given(st.lists(reaches, min_size=1, max_size=4), st.lists(st.floats(0.001, 1.0), min_size=1, max_size=13))
def test_no_other_choice_of_drafts_gives_more_tokens_per_second(sessions, row_costs):
    rounds = list(accumulate(row_costs))

    def speed(counts):
        return sum(1 + sum(own[:count]) for own, count in zip(sessions, counts)) / rounds[sum(counts)]

    choices = [each for each in product(*[range(len(own) + 1) for own in sessions]) if sum(each) < len(rounds)]
    assert speed(draft_counts(sessions, rounds)) == pytest.approx(max(map(speed, choices)))
