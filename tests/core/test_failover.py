"""How long a stream stalls during failover to a follower (a standby verifier), at small-model laptop speeds."""

from __future__ import annotations

from typing import Any

import pytest

from dsdpmodels._testmodel.latency import Device, SimulatedTarget
from dsdproto.registry import Role
from dsdproto.roles.leader import LeaderConfig
from dsdproto.testmodel import TestModel
from reference_nodes.runtime.executors import VerifyExecutor
from tests.core.follower_cluster import NAMES, FollowerCluster, prompt
from tests.support.simulated_cluster import TARGET, contract

ROUND_S = 0.014 + 0.002
"""Seconds per normal round: a forward pass and a round trip."""
CONTRACT = contract(prompt(400), max_tokens=1000)


class SlowExecutor:
    """A simulated executor that takes 14 ms per pass, 2 ms per row and 2.5 ms per prompt token."""

    def __init__(self) -> None:
        self.now = 0.0
        model = TestModel.parse(f"tm-1:{TARGET}")
        target = SimulatedTarget(model, Device(14, 2, 2.5), clock=lambda: self.now, sleep=self._sleep)
        self._executor = VerifyExecutor(target)
        self._done: Any = None

    def _sleep(self, seconds: float) -> None:
        self.now += seconds

    def run_timed(self, work: Any) -> float:
        before = self.now
        self._done = self._executor.run(work)
        return self.now - before

    def result(self, work: Any) -> Any:
        return self._done


def start_session() -> tuple[FollowerCluster, bytes]:
    """Return a cluster and its running session."""
    testbed = FollowerCluster(leader=LeaderConfig())
    for name in NAMES[:2]:
        slow = SlowExecutor()
        testbed.world.nodes[name].run[Role.VERIFIER] = (slow.result, slow.run_timed)
    session = testbed.open(CONTRACT, leader="leader", followers=1)
    testbed.finish(until=lambda: len(testbed.streams[session]) > 10)
    return testbed, session


def wait(testbed: FollowerCluster, seconds: float) -> float:
    """Advance the simulated clock, and return the time."""
    until = testbed.world.now + seconds
    testbed.finish(until=lambda: testbed.world.now >= until)
    return testbed.world.now


@pytest.mark.parametrize("after", [0.0, 0.01, 2.0])
def test_draining_costs_no_more_than_two_rounds(after: float) -> None:
    testbed, session = start_session()
    now = wait(testbed, after)
    first, node = testbed.serving(), testbed.world.nodes[testbed.serving()]
    node.perform(node.machine.perform(Role.VERIFIER, testbed.verifier(first).leave(30.0, node.now), node.now))
    testbed.finish(until=lambda: testbed.leader.changeovers == 1)
    wait(testbed, 0.5)
    assert testbed.serving() != first and session not in testbed.ends
    assert testbed.longest_pause(now) <= 2 * ROUND_S


@pytest.mark.parametrize("after", [0.0, 0.12, 0.255])
def test_failover_costs_only_the_follower_lag(after: float) -> None:
    testbed, session = start_session()
    testbed.wait_for_follower()
    now = wait(testbed, after)
    testbed.world.crash(testbed.serving())
    wait(testbed, 0.5)
    assert testbed.leader.changeovers == 1 and session not in testbed.ends
    assert testbed.longest_pause(now) <= 0.06, "the current pass, plus one pass to catch up"
