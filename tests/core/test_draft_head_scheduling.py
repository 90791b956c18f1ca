"""A verifier's built-in draft head (feature GUESSES): speedup, backoff and unchanged output."""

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

LONG_REQUEST = contract(max_tokens=300, temperature=0.8)
DENSE, MOE = (0.1, 0.06), (0.3, 0.19)
"""Approximate cost of an extra row and of a draft, in forward passes, for Qwen3.8-27B and Qwen3.6-35B-A3B."""
FORWARD_S = 0.1
FEATURES = (1, 3, 5, int(Feature.GUESSES))


def cluster_with_head(acceptance: float, costs: tuple[float, float] = DENSE) -> Cluster:
    """Return a one-node cluster whose target has a draft head with this acceptance rate and these costs."""
    cluster, model = Cluster(), replace(offer(Role.VERIFIER, f"tm-1:{TARGET}"), guesses=MAX_GUESSES)
    machine = NodeMachine(replace(hello("target", [Role.VERIFIER, Role.LEADER], [model]), features=FEATURES))
    machine.roles[Role.VERIFIER] = Verifier(VerifierConfig(model))
    machine.roles[Role.LEADER] = Leader(LeaderConfig(), machine.channel)
    executor = VerifyExecutor(tm1_target(f"{TARGET},a={round(acceptance * 65536)},d=9"))

    def forward(work: VerifyWork) -> float:
        return FORWARD_S * (1 + costs[0] * sum(len(item.tokens) for item in work.score))

    def run(work: VerifyWork) -> Any:
        done = executor.run(work)
        # Report the simulated time that the head spent drafting.
        walks = [replace(walk, guessing=FORWARD_S * costs[1] * len(walk.guesses)) for walk in done.walks]
        return replace(done, walks=tuple(walks), seconds=forward(work))

    node = SimNode("target", machine)
    node.run[Role.VERIFIER] = (
        run,
        lambda work: forward(work) + FORWARD_S * costs[1] * sum(i.guesses for i in work.score),
    )
    cluster.world.add(node)
    return cluster


def speedup(cluster: Cluster, request: Contract = LONG_REQUEST, **options: Any) -> float:
    """Run a session, check its stream, and return its speedup."""
    began, session = cluster.world.now, cluster.open(request, **options)
    cluster.finish(session)
    cluster.check(session, request)
    return FORWARD_S * request.max_tokens / (cluster.world.now - began)


def planned_drafts(cluster: Cluster, costs: tuple[float, float]) -> int:
    leader = cluster.world.nodes["target"].machine.roles[Role.LEADER]
    (policy,) = [policy for each in leader.links.values() for policy in each.heads.values()]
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
    assert speedup(perfect) > 2.3 and not planned_drafts(perfect, MOE)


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
