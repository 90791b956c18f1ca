"""A verifier's draft head: speedup, backoff and unchanged output. A "guess" is a token that the head drafts."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dsdplab.simulator.world import SimNode
from dsdpmodels.base import BackendError
from dsdpmodels.tm1 import tm1_target
from dsdproto._scheduler.estimates import ExplorationBudget
from dsdproto.node import NodeMachine
from dsdproto.registry import MAX_GUESSES, Feature, Role
from dsdproto.roles.leader import Leader, LeaderConfig
from dsdproto.roles.verifier import Verifier, VerifierConfig
from dsdproto.roles.work import ScoreItem, VerifyWork, Walked
from dsdproto.wire.messages import Contract
from dsdproto.wire.parameters import Parameters
from reference_nodes.runtime.executors import VerifyExecutor
from tests.support.simulated_cluster import TARGET, Cluster, contract, hello, offer

LONG = contract(max_tokens=300, temperature=0.8)
DENSE, MOE = (0.1, 0.06), (0.3, 0.19)
"""Approximate cost of an extra row and of a draft, in forward passes, for Qwen3.8-27B and Qwen3.6-35B-A3B."""
FORWARD = 0.1
FEATURES = (1, 3, 5, int(Feature.GUESSES))


def with_head(right: float, costs: tuple[float, float] = DENSE) -> Cluster:
    """A leader and a verifier in one node."""
    cluster, model = Cluster(), replace(offer(Role.VERIFIER, f"tm-1:{TARGET}"), guesses=MAX_GUESSES)
    machine = NodeMachine(replace(hello("target", [Role.VERIFIER, Role.LEADER], [model]), features=FEATURES))
    machine.roles[Role.VERIFIER] = Verifier(VerifierConfig(model))
    machine.roles[Role.LEADER] = Leader(LeaderConfig(), machine.channel)
    executor = VerifyExecutor(tm1_target(f"{TARGET},a={round(right * 65536)},d=9"))

    def forward(work: VerifyWork) -> float:
        return FORWARD * (1 + costs[0] * sum(len(item.tokens) for item in work.score))

    def run(work: VerifyWork) -> Any:
        done = executor.run(work)
        walks = [replace(walk, guessing=FORWARD * costs[1] * len(walk.guesses)) for walk in done.walks]
        return replace(done, walks=tuple(walks), seconds=forward(work))

    node = SimNode("target", machine)
    node.run[Role.VERIFIER] = run, lambda work: forward(work) + FORWARD * costs[1] * sum(i.guesses for i in work.score)
    cluster.world.add(node)
    return cluster


def speedup(cluster: Cluster, request: Contract = LONG, **how: Any) -> float:
    """Run a session, check its stream, and return its speedup."""
    began, session = cluster.world.now, cluster.open(request, **how)
    cluster.finish(session)
    cluster.check(session, request)
    return FORWARD * request.max_tokens / (cluster.world.now - began)


def planned_drafts(cluster: Cluster, costs: tuple[float, float]) -> int:
    leader = cluster.world.nodes["target"].machine.roles[Role.LEADER]
    (policy,) = [policy for each in leader.links.values() for policy in each.heads.values()]
    return policy.count([FORWARD * (1 + costs[0] * drafts) for drafts in range(16)], 0.0, ExplorationBudget(0.0))


@pytest.mark.usual("costs0-1.7-counts0")
@pytest.mark.parametrize(("costs", "least", "counts"), [(DENSE, 1.7, range(3, 7)), (MOE, 1.1, range(1, 3))])
def test_head_speedup_matches_its_costs(costs: tuple[float, float], least: float, counts: range) -> None:
    """At 75% acceptance, the best draft counts are 4 and 1, with speedups of 1.86 and 1.17."""
    cluster = with_head(0.75, costs)
    assert speedup(cluster) > least
    assert planned_drafts(cluster, costs) in counts
    assert {*next(iter(cluster.origins.values()))} == {0, 1}


@pytest.mark.usual("0.2-costs1")
@pytest.mark.parametrize(("right", "costs"), [(0.0, MOE), (0.2, MOE), (0.0, DENSE)])
def test_useless_head_is_paused(right: float, costs: tuple[float, float]) -> None:
    cluster = with_head(right, costs)
    assert speedup(cluster) > 0.97 * speedup(with_head(right, costs), drafters=0) and not planned_drafts(cluster, costs)


@pytest.mark.parametrize("how", [{"leader": "earlier"}, {"drafters": 0}])
def test_head_is_unused_without_feature_or_drafters(how: dict[str, Any]) -> None:
    cluster = with_head(0.9)
    cluster.leader_node("earlier")
    cluster.world.connect("earlier", "target", cluster.delay, frozenset(FEATURES[:-1]))
    assert 0.9 < speedup(cluster, contract(max_tokens=40), **how) <= 1


@pytest.mark.slow
def test_drafter_adds_to_the_head_and_a_perfect_one_pauses_it() -> None:
    alone, both, perfect = with_head(0.6), with_head(0.6), with_head(0.6, MOE)
    both.drafter("one", 0.8)
    perfect.drafter("one", 1.0)
    assert speedup(both) > 1.2 * speedup(alone)
    assert {*next(iter(both.origins.values()))} == {0, 1, 2}
    assert speedup(perfect) > 2.3 and not planned_drafts(perfect, MOE)


def test_head_stays_active_while_drafters_are_paused() -> None:
    cluster = with_head(0.75)
    cluster.drafter("one", 0.0)
    assert speedup(cluster) > 1.65


@pytest.mark.parametrize("parameters", [None, Parameters(repetition=3 << 16, bias_tokens=(7,), bias_values=(1,))])
def test_head_drafts_follow_the_session_lifetime(parameters: Parameters | None) -> None:
    """A head that differs from the target only once in 65,536 tokens drafts the exact output."""
    executor, request = VerifyExecutor(tm1_target("v=8,s=7,a=65535")), contract(temperature=1.0)
    item = ScoreItem("s", request.prompt, (), (), request.sampling, (), 99, parameters, len(request.prompt), guesses=12)

    def walked(**changes: Any) -> Walked:
        (walk,) = executor.run(VerifyWork((replace(item, **changes),), None, ())).walks
        assert isinstance(walk, Walked)
        return walk

    first = walked()
    guesses = tuple(guess.token for guess in first.guesses)
    checked = walked(prefix=request.prompt + first.tokens, tokens=guesses, parents=tuple(range(12)))
    assert checked.accepted == 12 and len(walked(limit=3).guesses) == 2 and not walked(limit=1).guesses
    stop = next(token for token in guesses if token != first.tokens[0])
    assert len(walked(stop_tokens=(stop,)).guesses) == guesses.index(stop) + 1


def test_a_head_that_fails_costs_no_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: Any) -> None:
        raise BackendError("no memory for the head")

    monkeypatch.setattr(type(tm1_target()), "guess", fail)
    cluster = with_head(0.9)
    assert speedup(cluster, contract(max_tokens=80)) <= 1 and not planned_drafts(cluster, DENSE)
