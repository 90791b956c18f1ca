"""A leader loses a link that has several roles in the same sessions."""

import pytest

from dsdplab.simulator.world import SimNode
from dsdpmodels.tm1 import tm1_draft, tm1_target
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.leader.workers import SESSIONS_PER_DRAFTER
from dsdproto.roles.verifier import Verifier, VerifierConfig
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from tests.support.simulated_cluster import DRAFT_STEP_S, FORWARD_S, TARGET, Cluster, contract, hello, offer

DRAFT = f"{TARGET},a=52429,d=1"


def add_worker(cluster, name):
    """Connect a node that verifies and drafts."""
    target, draft = offer(Role.VERIFIER, f"tm-1:{TARGET}"), offer(Role.DRAFTER, f"tm-1:{DRAFT}")
    roles = {Role.DRAFTER: Drafter(DrafterConfig(draft)), Role.VERIFIER: Verifier(VerifierConfig(target))}
    node = SimNode(name, NodeMachine(hello(name, list(roles), [target, draft]), roles))
    node.run[Role.VERIFIER] = VerifyExecutor(tm1_target(TARGET)).run, lambda work: FORWARD_S
    node.run[Role.DRAFTER] = DraftExecutor(tm1_draft(DRAFT)).run, lambda work: DRAFT_STEP_S
    cluster.world.add(node)
    cluster.world.connect(name, "leader", cluster.delay)


@pytest.mark.parametrize("lost", ["one", "two"])
@pytest.mark.parametrize("at_s", [0.002, 0.01, 0.1])
def test_sessions_outlive_a_node_that_verifies_and_drafts_for_them(lost, at_s):
    """With this many sessions, the later ones have only one of the drafters, and replace it with the other."""
    cluster = Cluster()
    cluster.leader_node()
    for name in ("one", "two"):
        add_worker(cluster, name)
    contracts = [contract((3, 1, number), max_tokens=12) for number in range(SESSIONS_PER_DRAFTER + 4)]
    sessions = [cluster.open(each, leader="leader", followers=1) for each in contracts]
    cluster.world.at(at_s, cluster.world.crash, lost)
    cluster.finish(*sessions)
    for session, each in zip(sessions, contracts):
        cluster.check(session, each)
