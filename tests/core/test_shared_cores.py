"""A leader's own drafter takes turns with a verifier in another process on the same cores."""

from dsdplab.simulator.world import SimNode
from dsdpmodels.tm1 import tm1_draft
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter, DrafterConfig
from dsdproto.roles.leader import Leader, LeaderConfig
from reference_nodes.runtime.executors import DraftExecutor
from tests.support.simulated_cluster import DRAFT_STEP_S, FORWARD_S, TARGET, Cluster, contract, hello, offer


def response_seconds(shared_cores):
    """Simulate a response on cores where a forward pass takes three times as long if the drafter runs freely."""
    cluster = Cluster(delay=0.0001)
    cluster.target(leads=False)
    options = f"{TARGET},a=52429,d=1"
    model = offer(Role.DRAFTER, f"tm-1:{options}")
    machine = NodeMachine(hello("drafter", [Role.LEADER, Role.DRAFTER], [model]))
    leader = Leader(LeaderConfig(shared_cores=shared_cores), machine.channel)
    machine.roles = {Role.LEADER: leader, Role.DRAFTER: Drafter(DrafterConfig(model))}
    node = SimNode("drafter", machine)
    node.run[Role.DRAFTER] = (DraftExecutor(tm1_draft(options)).run, lambda work: DRAFT_STEP_S)
    cluster.world.add(node)
    cluster.world.connect("drafter", "target", cluster.delay)

    def forward_seconds(work):
        drafters = [drafter for session in leader.sessions.values() for drafter in session.drafters.values()]
        # The verifier has the cores to itself if each drafter alternates with it or is paused.
        return FORWARD_S if all(drafter.takes_turns or drafter.rests for drafter in drafters) else 3 * FORWARD_S

    target = cluster.world.nodes["target"]
    target.run[Role.VERIFIER] = (target.run[Role.VERIFIER][0], forward_seconds)
    request = contract(max_tokens=200)
    session = cluster.open(request, leader="drafter")
    cluster.finish(session)
    cluster.check(session, request)
    return cluster.world.now


def test_taking_turns_beats_competing_for_cores():
    assert response_seconds(shared_cores=True) < 0.75 * response_seconds(shared_cores=False)
