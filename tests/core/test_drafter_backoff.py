"""Backoff of redundant drafters: one stays active, and the others pause until needed (L-21)."""

from __future__ import annotations

from typing import Any

import pytest

from dsdproto.roles.drafter import Drafter
from dsdproto.roles.leader import Leader
from dsdproto.wire.messages import Advance, Propose
from tests.support.simulated_cluster import Cluster, contract

LONG_REQUEST = contract(max_tokens=400)


def run_session(cluster: Cluster) -> float:
    """Run a session, check its stream, and return its duration in seconds."""
    began = cluster.world.now
    session = cluster.open(LONG_REQUEST)
    cluster.finish(session)
    cluster.check(session, LONG_REQUEST)
    return cluster.world.now - began


def count_sent(cluster: Cluster, name: str, kind: type) -> int:
    """How many messages of that kind the node sent."""
    return sum(node == name and isinstance(message, kind) for _, node, _, message in cluster.world.log)


def twin_drafter_cluster(number: int) -> Cluster:
    """Return a cluster with two identical drafters that has completed one session."""
    cluster = Cluster()
    cluster.target()
    for name in ("one", "two"):
        cluster.drafter(name, 0.9, number=number)
    run_session(cluster)
    return cluster


def test_redundant_drafter_is_paused() -> None:
    single, cluster = Cluster(), Cluster()
    single.target()
    single.drafter("one", 0.9)
    cluster.target()
    drafters: list[Drafter] = [cluster.drafter("one", 0.9), cluster.drafter("two", 0.9)]
    assert run_session(cluster) < 1.05 * run_session(single)
    proposal_ratios = []
    for each in (
        cluster,
        *map(twin_drafter_cluster, (2, 3)),
    ):  # Use several seeds, because the point at which the leader retries the paused drafter varies.
        min_proposals, max_proposals = sorted(count_sent(each, name, Propose) for name in ("one", "two"))
        proposal_ratios.append(min_proposals / max_proposals)
    assert max(proposal_ratios) < 0.7 and sum(proposal_ratios) / len(proposal_ratios) < 0.6
    # The first pause lasts beyond position 250. Then the leader tries the drafter again.
    early = [
        node for _, node, _, message in cluster.world.log if isinstance(message, Propose) and message.position < 250
    ]
    min_proposals, max_proposals = sorted(early.count(name) for name in ("one", "two"))
    assert min_proposals < max_proposals / 2
    # Every multi-step ADVANCE matched the drafter's state.
    assert [drafter.counters.refused for drafter in drafters] == [0, 0]
    assert count_sent(cluster, "target", Advance) < 1.5 * count_sent(single, "target", Advance)


@pytest.mark.slow
def test_paused_drafter_resumes_when_the_other_leaves() -> None:
    cluster = Cluster()
    leader = cluster.target()
    assert isinstance(leader, Leader)
    for name in ("one", "two"):
        cluster.drafter(name, 0.9)
    for _ in range(2):  # The first session may end while the leader is retrying the paused drafter.
        run_session(cluster)
    # Exactly one drafter is in backoff because of its low marginal gain.
    (paused,) = [link for link, each in leader.links.items() if each.is_paused]
    names = {link: up.peer.node_id.rstrip(b"\0").decode() for link, up in leader_links(cluster).items()}
    working = next(name for link, name in names.items() if name in ("one", "two") and link != paused)
    cluster.world.crash(working)
    before = count_sent(cluster, names[paused], Propose)
    run_session(cluster)
    assert count_sent(cluster, names[paused], Propose) > before + 20


def leader_links(cluster: Cluster) -> dict[int, Any]:
    return cluster.world.nodes["target"].machine.links


def test_useful_drafter_stays_active() -> None:
    cluster = Cluster()
    leader = cluster.target()
    assert isinstance(leader, Leader)
    cluster.drafter("one", 0.7, number=1)
    cluster.drafter("two", 0.7, number=2)
    run_session(cluster)
    assert not any(each.is_paused for each in leader.links.values())
