"""A drafter that has restarted gets a new trial, and status judges it only by what it has done since."""

import json
from dataclasses import replace

import pytest

from dsdproto._scheduler.drafter import DrafterEstimate
from dsdproto._scheduler.estimates import Duration, HitRate
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from reference_nodes.draft_models.store import encode, load
from reference_nodes.drafter_status import unused_drafters
from tests.support import simulated_cluster as sim

TOKENS = 48
PERFECT, WRONG, SLOW = (1.0, sim.DRAFT_STEP_S), (0.0, sim.DRAFT_STEP_S), (1.0, 5 * sim.FORWARD_S)


class Cluster(sim.Cluster):
    def __init__(self):
        super().__init__()
        self.leader = self.target()

    def start_drafter(self, instance, agreement, step):
        """Start a process of the drafter, always with the same node id and model name."""
        for name in [name for name in self.world.nodes if name.startswith("process")]:
            self.world.crash(name)
        model = sim.offer(Role.DRAFTER, "mine")
        hello = replace(sim.hello("drafter", [Role.DRAFTER], [model]), instance=instance.to_bytes(8, "big"))
        machine = NodeMachine(hello, {Role.DRAFTER: Drafter(DrafterConfig(model))})
        node = sim.SimNode(f"process {len(self.world.nodes)}", machine)
        backend = sim.tm1_draft(f"{sim.TARGET},a={round(agreement * 65536)},d=1")
        node.run[Role.DRAFTER] = (sim.DraftExecutor(backend).run, lambda work: step)
        self.world.connect(self.world.add(node).name, "target", self.delay)

    def respond(self, tokens=TOKENS):
        """Return the number of accepted drafts in a response."""
        before = self.leader.totals.plus(self.leader.sessions.values()).accepted
        self.finish(self.open(sim.contract(max_tokens=tokens)))
        return self.leader.totals.plus(self.leader.sessions.values()).accepted - before

    def reasons(self):
        return list(unused_drafters(self.leader).values())


def paused_cluster(fault):
    cluster = Cluster()
    cluster.start_drafter(1, *fault)
    assert cluster.respond(400) == 0
    return cluster


@pytest.mark.parametrize("fault", [WRONG, SLOW])
def test_a_repaired_drafter_drafts_most_of_the_next_response(fault):
    cluster = paused_cluster(fault)
    cluster.start_drafter(2, *PERFECT)
    assert cluster.reasons() == ["unused"]
    assert cluster.respond() > TOKENS / 2
    assert cluster.reasons() == []


@pytest.mark.parametrize(("instance", "released"), [(1, False), (2, False), (2, True)])
def test_stored_measurements_count_only_against_the_same_process(tmp_path, instance, released):
    stored = json.loads(encode(paused_cluster(WRONG).leader.planners))
    if released:
        del stored["targets"][0]["drafters"][0]["instance"]
    (tmp_path / "drafting.json").write_text(json.dumps(stored))
    cluster = Cluster()
    cluster.leader.planners = load(tmp_path / "drafting.json")
    cluster.start_drafter(instance, *PERFECT)
    assert cluster.respond() > TOKENS / 2 or instance == 1
    (planner,) = cluster.leader.planners.values()
    (estimate,) = planner.drafters.values()
    assert (estimate.acceptance.estimate() > 0.9) == (instance == 2)


def test_a_drafter_that_breaks_at_a_restart_is_reported():
    cluster = Cluster()
    cluster.start_drafter(1, *PERFECT)
    assert cluster.respond()
    cluster.start_drafter(2, *WRONG)
    cluster.respond()
    assert cluster.reasons() == ["wrong"]


def test_a_few_misses_are_not_called_wrong_however_many_drafts_follow_them():
    cluster = Cluster()
    cluster.start_drafter(1, 0.0, sim.FORWARD_S / 100)
    cluster.respond(4)
    assert cluster.leader.totals.plus(cluster.leader.sessions.values()).drafted > 10
    assert cluster.reasons() == []
    cluster.respond()
    assert cluster.reasons() == ["wrong"]


@pytest.mark.parametrize(("hits", "is_local", "kept"), [(90, False, 1), (40, False, 0), (40, True, 1), (0, True, 0)])
def test_what_a_restart_keeps(hits, is_local, kept):
    estimate = DrafterEstimate(HitRate(hits, 100), step=Duration(0.5, 4))
    estimate.restart(b"new", is_local)
    assert estimate.acceptance.trials == 100 * kept
    assert estimate.step.samples == 4 * is_local
