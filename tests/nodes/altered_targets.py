"""Targets that are slowed by a drafter, or that return wrong tokens."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from dsdpmodels.tm1 import tm1_target
from dsdproto.registry import Role
from dsdproto.roles.work import VerifyDone, VerifyWork
from reference_nodes.node import Node
from reference_nodes.runtime.executors import VerifyExecutor
from tests.core.follower_cluster import with_wrong_tokens
from tests.support.simulated_cluster import FORWARD_S, Cluster, contract


def add_contended_target(cluster: Cluster, slowdown: float) -> None:
    """Add a target whose passes take ``slowdown`` times as long while a drafter works, and that reports this time."""
    leader = cluster.target()
    assert leader is not None
    node, executor = cluster.world.nodes["target"], VerifyExecutor(tm1_target("v=512,s=7"))

    def seconds(work: VerifyWork) -> float:
        # A drafter works as long as its last granted credit is not zero.
        busy = any(state.last_sent[0] for session in leader.sessions.values() for state in session.drafters.values())
        return FORWARD_S * (slowdown if busy else 1.0)

    def run(work: VerifyWork) -> VerifyDone:
        return replace(executor.run(work), seconds=seconds(work))

    node.run[Role.VERIFIER] = run, seconds


def seconds_per_token(cluster: Cluster, tokens: int, drafters: int = 8) -> float:
    began, request = cluster.world.now, contract(max_tokens=tokens)
    session = cluster.open(request, drafters=drafters)
    cluster.finish(session)
    cluster.check(session, request)
    return (cluster.world.now - began) / tokens


def corrupt_verifier(node: Node, seeds: set[int]) -> None:
    """Make the node return wrong tokens in sessions with these sampling seeds."""
    executor: Any = node.host.executors[Role.VERIFIER]
    executor.run = with_wrong_tokens(executor.run, seeds)
