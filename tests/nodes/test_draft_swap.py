"""Swapping a running drafter's model: the leader evaluates the new one immediately, and no stream changes (D-20)."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from dsdpmodels.compute import ONE_THREAD
from dsdpmodels.tm1 import tm1_draft
from dsdproto.node import LOCAL_NEAR as LOCAL_LINK
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from reference_nodes.client import open_session
from reference_nodes.control import draft_monitor
from reference_nodes.control.draft_monitor import monitor_drafters
from reference_nodes.control.draft_results import DraftResults
from reference_nodes.node import Node, open_node
from reference_nodes.runtime.executors import DraftExecutor
from tests.nodes.altered_targets import add_contended_target, seconds_per_token
from tests.support.live_nodes import LiveCluster, VerdictGate, contract, drafter, in_trio, target_only
from tests.support.simulated_cluster import FORWARD_S, Cluster, offer

BAD_DRAFT, GOOD_DRAFT = drafter(3, 0.0), drafter(1, 0.9)  # Test models with 0% and 90% acceptance.


def test_new_model_of_a_paused_drafter_is_tried_immediately() -> None:
    """A drafter with 10% acceptance halves the target's speed and is paused. With a perfect model, it is used again."""
    cluster = Cluster()
    add_contended_target(cluster, 2.0)
    leader = cluster.world.nodes["target"].machine.roles[Role.LEADER]
    assert isinstance(leader, Leader)
    machine = cluster.drafter("drafter", 0.1)
    seconds_per_token(cluster, 300)
    assert leader.links[LOCAL_LINK].pace.resting  # The leader has paused drafting.
    node, model = cluster.world.nodes["drafter"], "v=512,s=7,a=65536,d=2"
    new_offer = offer(Role.DRAFTER, f"tm-1:{model}")
    cluster.world.perform(
        "drafter", node.machine.perform(Role.DRAFTER, machine.change(new_offer, None), cluster.world.now)
    )
    # Swap the simulated executor too: (function that runs a job, its duration in seconds).
    node.run[Role.DRAFTER] = DraftExecutor(tm1_draft(model)).run, lambda work: 0.003
    assert seconds_per_token(cluster, 60) < 0.8 * FORWARD_S
    (drafter_totals,) = leader.totals.drafters.values()
    assert drafter_totals.model == new_offer.name


# ---------------------------------------------------------------- nodes


@pytest.fixture(scope="module")
def testbed(tmp_path_factory: pytest.TempPathFactory) -> LiveCluster:
    return LiveCluster.create(Path(tmp_path_factory.mktemp("testbed")))


async def generate_and_check(node: Node, tokens: int) -> set[str]:
    """Check one response against the target-only output, and return the models that drafted for it."""
    request = contract(tokens)
    async with open_session(node, request) as session:
        async for _ in session:
            pass
        assert session.tokens == target_only(request)
        return {entry.model for entry in session.drafters.values()}


@in_trio
async def test_useless_draft_model_is_replaced(testbed: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a machine with all roles, the cost model predicts a higher speedup from another draft model."""
    monkeypatch.setattr(draft_monitor, "LOOK_SECONDS", 0.01)
    monkeypatch.setattr(draft_monitor, "_speedups", lambda *_: {BAD_DRAFT: 1.0, GOOD_DRAFT: 1.5})  # Too fast to time.
    output: list[str] = []
    saved: list[tuple[DraftResults, str]] = []
    changed = trio.Event()

    def save(results: DraftResults, draft_model: str) -> None:
        saved.append((results, draft_model))
        if draft_model == GOOD_DRAFT:
            changed.set()

    roles = (Role.LEADER, Role.VERIFIER, Role.DRAFTER, Role.CLIENT)
    async with open_node(testbed.config(*roles, draft=BAD_DRAFT)) as node, trio.open_nursery() as nursery:
        VerdictGate(node)  # Wait for drafts in each round, or the test model would outrun its drafter.
        leader = node.host.machine.roles[Role.LEADER]
        assert isinstance(leader, Leader)
        # The target, and its candidates as (draft model, expected speedup).
        results = DraftResults.of("tm-1:v=512,s=7", [(BAD_DRAFT, 2.0), (GOOD_DRAFT, 1.5)], tried=True)
        nursery.start_soon(monitor_drafters, node, results, BAD_DRAFT, ONE_THREAD, output.append, save)
        await changed.wait()
        assert await generate_and_check(node, 60) == {GOOD_DRAFT}
        assert [offer.name for offer in node.hello.models if offer.role == Role.DRAFTER] == [GOOD_DRAFT]
        nursery.cancel_scope.cancel()
    assert output == [f"now drafting with {GOOD_DRAFT}: expected speedup 1.5, up from 1.0"]
    results, draft_model = saved[0]
    # Only the old model has a measured speedup so far.
    assert draft_model == GOOD_DRAFT and [(each.name, each.brought) for each in results.drafts] == [
        (BAD_DRAFT, 1.0),
        (GOOD_DRAFT, None),
    ]


def test_every_candidate_has_its_turn_and_the_best_stays() -> None:
    """Draft models are tried in order of expected speedup. After that, the rounded measured speedup decides."""
    results = DraftResults.of("big", [("a", 3.0), ("b", 2.0), ("c", 1.5)], tried=True)
    order = []
    for speedup in (1.0, 0.9, 1.02):
        best = results.best()
        assert best is not None
        order.append(best.name)
        results = results.noted(best.name, speedup)
    assert order == ["a", "b", "c"] and results.best() == results.drafts[0]
    assert results.noted("b", 1.3).best() == results.noted("b", 1.3).drafts[1]
