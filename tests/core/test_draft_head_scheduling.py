"""A verifier's built-in draft head (feature GUESSES): speedup, backoff and unchanged output."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dsdplab.simulator.world import SimNode
from dsdpmodels.base import BackendError
from dsdpmodels.tm1 import tm1_draft, tm1_target
from dsdproto._scheduler.draft_head import DraftHeadStats
from dsdproto._scheduler.estimates import ExplorationBudget, Finding
from dsdproto.node import NodeMachine
from dsdproto.policy.acceptance import UNSCORED
from dsdproto.registry import MAX_GUESSES, Feature, Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.work import ScoreItem, VerifyWork, Walked
from dsdproto.wire.messages import Contract
from dsdproto.wire.parameters import Parameters
from reference_nodes.drafter_status import contributions
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from tests.support.simulated_cluster import TARGET, Cluster, contract, hello, offer

LONG_REQUEST = contract(max_tokens=300, temperature=0.8)
DENSE, MOE = (0.1, 0.06), (0.3, 0.19)
"""Approximate cost of an extra row and of a draft, in forward passes, for Qwen3.8-27B and Qwen3.6-35B-A3B."""
FORWARD_S = 0.1
FEATURES = (1, 3, 5, int(Feature.GUESSES))


def cluster_with_head(acceptance: float | None, costs: tuple[float, float] = DENSE, local: str = "") -> Cluster:
    """Return a one-node cluster whose target has a draft head with this acceptance rate and these costs.

    `local`: the TM-1 options of a drafter on the same node.
    """
    cluster, model = Cluster(), replace(offer(Role.VERIFIER, f"tm-1:{TARGET}"), guesses=MAX_GUESSES)
    model = replace(model, guesses=None) if acceptance is None else model
    models = [model, offer(Role.DRAFTER, f"tm-1:{local}")] if local else [model]
    roles = [Role.LEADER, *(Role(each.role) for each in models)]
    machine = NodeMachine(replace(hello("target", roles, models), features=FEATURES))
    machine.roles[Role.VERIFIER] = Verifier(VerifierConfig(model))
    machine.roles[Role.LEADER] = Leader(LeaderConfig(), machine.channel)
    executor = VerifyExecutor(tm1_target(f"{TARGET},a={round((acceptance or 0) * 65536)},d=9"))

    def forward(work: VerifyWork) -> float:
        drafters = [x for each in machine.roles[Role.LEADER].sessions.values() for x in each.drafters.values()]
        slowdown = 2 if local and any(not (each.rests or each.takes_turns) for each in drafters) else 1
        return slowdown * FORWARD_S * (1 + costs[0] * sum(len(item.tokens) for item in work.score))

    def run(work: VerifyWork) -> Any:
        done = executor.run(work)
        # Report the simulated time that the head spent drafting.
        walks = [replace(walk, guessing=FORWARD_S * costs[1] * len(walk.guesses)) for walk in done.walks]
        # TM-1 counts the last round's accepted drafts as rows again, which real engines do not.
        return replace(done, walks=tuple(walks), rows=1 + sum(len(item.tokens) for item in work.score))

    node = SimNode("target", machine)
    node.run[Role.VERIFIER] = (
        run,
        lambda work: forward(work) + FORWARD_S * costs[1] * sum(i.guesses for i in work.score),
    )
    if local:
        machine.roles[Role.DRAFTER] = Drafter(DrafterConfig(models[1]))
        node.run[Role.DRAFTER] = DraftExecutor(tm1_draft(local)).run, lambda work: 0.1 * FORWARD_S
    cluster.world.add(node)
    return cluster


def speedup(cluster: Cluster, request: Contract = LONG_REQUEST, **options: Any) -> float:
    """Run a session, check its stream, and return its speedup."""
    began, session = cluster.world.now, cluster.open(request, **options)
    cluster.finish(session)
    cluster.check(session, request)
    return FORWARD_S * request.max_tokens / (cluster.world.now - began)


def head_stats(cluster: Cluster):
    leader = cluster.world.nodes["target"].machine.roles[Role.LEADER]
    (stats,) = [stats for each in leader.links.values() for stats in each.heads.values()]
    return stats


def planned_drafts(cluster: Cluster, costs: tuple[float, float]) -> int:
    policy = head_stats(cluster)
    return policy.count([FORWARD_S * (1 + costs[0] * drafts) for drafts in range(16)], 0.0, ExplorationBudget(0.0))


@pytest.mark.usual("costs0-1.7-counts0")
@pytest.mark.parametrize(("costs", "min_speedup", "counts"), [(DENSE, 1.7, range(3, 7)), (MOE, 1.1, range(1, 3))])
def test_head_speedup_matches_its_costs(costs: tuple[float, float], min_speedup: float, counts: range) -> None:
    """At 75% acceptance, the best draft counts are 4 and 1, with speedups of 1.86 and 1.17."""
    cluster = cluster_with_head(0.75, costs)
    assert speedup(cluster) > min_speedup
    assert planned_drafts(cluster, costs) in counts
    assert {*next(iter(cluster.origins.values()))} == {0, 1}  # Tokens came from the target and the head.


@pytest.mark.usual("0.2-costs1")
@pytest.mark.parametrize(("acceptance", "costs"), [(0.0, MOE), (0.2, MOE), (0.0, DENSE)])
def test_useless_head_is_paused(acceptance: float, costs: tuple[float, float]) -> None:
    cluster = cluster_with_head(acceptance, costs)
    assert speedup(cluster) > 0.97 * speedup(cluster_with_head(acceptance, costs), drafters=0) and not planned_drafts(
        cluster, costs
    )


@pytest.mark.parametrize("stall_passes", [3, 10, 100])
def test_head_resumes_after_its_first_timed_step_stalled(stall_passes):
    """A probe that is expected to cost more than the budget can hold never runs, so it cannot correct the estimate."""
    stats, budget = DraftHeadStats(), ExplorationBudget()
    rounds = [FORWARD_S * (1 + DENSE[0] * drafts) for drafts in range(4)]
    stats.step.observe(stall_passes * FORWARD_S)
    assert not stats.count(rounds, 0.0, budget)
    for _ in range(1000):
        budget.earn(1.0)
        if stats.count(rounds, 0.0, budget):
            stats.step.observe(DENSE[1] * FORWARD_S)
            stats.observe(0, UNSCORED, accepted=True)
    assert not stats.paused


@pytest.mark.parametrize("options", [{"leader": "earlier"}, {"drafters": 0}])
def test_head_is_unused_without_feature_or_drafters(options: dict[str, Any]) -> None:
    cluster = cluster_with_head(0.9)
    cluster.leader_node("earlier")
    cluster.world.connect("earlier", "target", cluster.delay, frozenset(FEATURES[:-1]))
    assert 0.9 < speedup(cluster, contract(max_tokens=40), **options) <= 1


@pytest.mark.slow
def test_drafter_adds_to_the_head_and_a_perfect_one_pauses_it() -> None:
    head_only, both, perfect = cluster_with_head(0.6), cluster_with_head(0.6), cluster_with_head(0.6, MOE)
    both.drafter("one", 0.8)
    perfect.drafter("one", 1.0)
    assert speedup(both) > 1.2 * speedup(head_only)
    assert {*next(iter(both.origins.values()))} == {0, 1, 2}
    assert speedup(perfect) > 2.3 and head_stats(perfect).paused


@pytest.mark.slow
@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize(("drafter", "errors"), [(0.65, 9), (0.8, 1), (0.9, 9)])
@pytest.mark.parametrize(("head", "costs"), [(0.75, (0.05, 0.03)), (0.5, (0.05, 0.1)), (0.75, (0.3, 0.03))])
def test_head_with_a_drafter_matches_the_better_one(head, costs, drafter, errors, local):
    """With `errors` 9, the weaker of the two is right only where the stronger is."""

    def speed(head, drafter):
        options = f"{TARGET},a={round(drafter * 65536)},d={errors}"
        cluster = cluster_with_head(head, costs, options if local and drafter else "")
        if drafter and not local:
            cluster.drafter("one", drafter, number=errors, step=0.06 * FORWARD_S)
        requests = [replace(contract(max_tokens=500, temperature=0.0), prompt=(1, 2, n)) for n in range(3, 6)]
        return 1 / sum(1 / speedup(cluster, request) for request in requests)

    assert speed(head, drafter) >= 0.97 * max(speed(head, 0), speed(None, drafter))


def test_a_stronger_local_drafter_replaces_the_head_in_the_first_response():
    cluster = cluster_with_head(0.75, (0.3, 0.03), f"{TARGET},a=64000,d=9")
    speedup(cluster, replace(contract(max_tokens=150, temperature=0.0), prompt=(1, 2, 8)))
    assert head_stats(cluster).paused


@pytest.mark.parametrize(("drafter", "faster"), [(0.7, False), (0.99, True)])
def test_status_credits_a_drafter_only_beyond_the_head(drafter, faster):
    cluster = cluster_with_head(0.75)
    cluster.drafter("one", drafter, number=9, step=0.06 * FORWARD_S)
    speedup(cluster, contract(max_tokens=500, temperature=0.0))
    leader = cluster.world.nodes["target"].machine.roles[Role.LEADER]
    (verifier,) = [each for each in leader.links.values() if each.heads]
    assert (Finding.FASTER in [each.finding for each in contributions(leader, verifier).values()]) == faster


def test_head_stays_active_while_drafters_are_paused() -> None:
    cluster = cluster_with_head(0.75)
    cluster.drafter("one", 0.0)
    assert speedup(cluster) > 1.65


@pytest.mark.parametrize("parameters", [None, Parameters(repetition=3 << 16, bias_tokens=(7,), bias_values=(1,))])
def test_head_drafts_follow_the_session_lifetime(parameters: Parameters | None) -> None:
    """A head that differs from the target only once in 65,536 tokens drafts the exact output."""
    executor, request = VerifyExecutor(tm1_target("v=8,s=7,a=65535")), contract(temperature=1.0)
    item = ScoreItem("s", request.prompt, (), (), request.sampling, (), 99, parameters, len(request.prompt), guesses=12)

    def verify(**changes: Any) -> Walked:
        (walk,) = executor.run(VerifyWork((replace(item, **changes),), None, ())).walks
        assert isinstance(walk, Walked)
        return walk

    first = verify()
    drafts = tuple(draft.token for draft in first.guesses)
    checked = verify(prefix=request.prompt + first.tokens, tokens=drafts, parents=tuple(range(12)))
    assert checked.accepted == 12 and len(verify(limit=3).guesses) == 2 and not verify(limit=1).guesses
    stop = next(token for token in drafts if token != first.tokens[0])
    assert len(verify(stop_tokens=(stop,)).guesses) == drafts.index(stop) + 1


def test_a_head_that_fails_costs_no_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        raise BackendError("no memory for the head")

    monkeypatch.setattr(type(tm1_target()), "guess", fail)
    cluster = cluster_with_head(0.9)
    assert speedup(cluster, contract(max_tokens=80)) <= 1 and not planned_drafts(cluster, DENSE)
