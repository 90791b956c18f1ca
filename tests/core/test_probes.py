"""Probes, the short runs that measure a verifier's speed (spec/probes.md).

Leaders share their results, and they do not count as sessions.
"""

from dataclasses import replace

import pytest

from dsdplab.simulator.world import ALL_FEATURES
from dsdproto._scheduler.tuning import FIRST_ROWS
from dsdproto.registry import Feature, Role
from dsdproto.roles.verifier._probes import Probe
from tests.support.simulated_cluster import Cluster, contract

PASS_S = 0.1


def pass_s(work):
    return PASS_S * (0.9 + 0.1 * sum(1 + len(item.tokens) for item in work.score))


class Mesh(Cluster):
    """Machines that all lead and verify, as under `dsdp up`."""

    def __init__(self, count, features=ALL_FEATURES, **config):
        super().__init__()
        self.world.observe = None
        for number in range(count):
            self.target(str(number), **config)
            node = self.world.nodes[str(number)]
            run, _ = node.run[Role.VERIFIER]
            node.run[Role.VERIFIER] = lambda work, run=run: replace(run(work), seconds=pass_s(work)), pass_s
            for other in range(number):
                self.world.connect(str(other), str(number), 0.01, features=features)
        self.machines = [self.world.nodes[str(number)] for number in range(count)]
        self.verifiers = [each.machine.roles[Role.VERIFIER] for each in self.machines]

    def schedule(self, node):
        """Let the node's leader use all verifiers, which starts its probes. Return the leader."""
        ids = tuple(each.machine.hello.node_id for each in self.machines)
        leader = node.machine.roles[Role.LEADER]
        node.perform(node.machine.perform(Role.LEADER, leader.prefer(ids, node.now), node.now))
        return leader

    def wait(self, seconds):
        until = self.world.now + seconds
        self.world.at(until, lambda: None)
        self.finish(until=lambda: self.world.now >= until)


@pytest.mark.parametrize(
    ("count", "features", "probes"),
    [(2, ALL_FEATURES, 1), (8, ALL_FEATURES, 1), (3, ALL_FEATURES - {Feature.PROBES}, 3)],
    ids=["two", "eight", "older peers"],
)
def test_one_probe_serves_all_leaders(count, features, probes):
    mesh = Mesh(count, features)
    leaders = [mesh.schedule(each) for each in mesh.machines]
    mesh.wait(60.0)
    assert [each.counters.verdicts for each in mesh.verifiers] == [probes * len(FIRST_ROWS)] * count
    for leader in leaders:
        estimates = list(leader.planners.values())
        assert [each.forward.single_row for each in estimates] == pytest.approx([PASS_S] * count, rel=0.15)
        assert sum(each.rtt.seconds > 0.005 for each in estimates) == count - 1


def test_a_probe_is_not_load_and_does_not_shorten_the_forecast():
    mesh = Mesh(2)
    verifier = mesh.verifiers[1]
    expected_length = verifier.queue.admission.forecast.usual
    mesh.schedule(mesh.machines[0])
    mesh.finish(until=lambda: verifier.counters.verdicts == 2)
    assert len(verifier.sessions) == 1 and verifier.served == 0
    mesh.wait(5.0)
    assert not verifier.sessions and verifier.queue.admission.forecast.usual == expected_length


def test_a_session_takes_the_slot_of_a_probe():
    mesh = Mesh(2, max_sessions=1)
    verifier = mesh.verifiers[1]
    mesh.schedule(mesh.machines[0])
    mesh.finish(until=lambda: verifier.counters.verdicts == 1)
    request = contract((3,), max_tokens=8)
    session = mesh.open(request, leader="1")
    mesh.finish(until=lambda: verifier.served == 1)
    assert verifier.probe.key is None and not verifier.queue.admission.waiting
    mesh.finish(session)
    mesh.check(session, request)


@pytest.mark.parametrize(
    ("key", "passes", "now", "timings"),
    [
        # (running probe's channel, [(rows, seconds)], time, expected rows and microseconds)
        (None, [(1, 9.0), (4, 0.1)], 1.0, (4, 100_000)),
        (None, [(1, 9.0), (4, 0.1)], 9.0, None),
        (None, [(1, 9.0)], 1.0, None),
        ((1, 1), [], 1.0, ()),
        ((1, 1), [], 9.0, None),
    ],
    ids=["recent", "old", "only a warm-up", "running", "stalled"],
)
def test_timings(key, passes, now, timings):
    assert Probe(key, 0.0, passes).timings(now) == timings
