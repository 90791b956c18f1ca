"""Nodes that join late or drain and leave, according to a group's ``join`` and ``leave`` keys."""

from __future__ import annotations

from dataclasses import dataclass

from dsdplab.simulator.plan.driver import Drive
from dsdplab.simulator.plan.fleet import Fleet
from dsdplab.simulator.plan.world import PlanNode
from dsdproto.effects import LOCAL_FAR
from dsdproto.registry import Role
from dsdproto.roles.leader import Leader
from dsdproto.roles.verifier import Verifier

LEAVE_SECONDS = 60.0
"""Seconds that sessions get to move or finish when a node drains, as with live nodes."""
POLL_INTERVAL_S = 0.25


def begin_to_leave(node: PlanNode, within: float) -> None:
    """Announce that a node will leave within `within` seconds and accepts no new sessions (clause C-15)."""
    node.perform(node.machine.leave(within, node.now))


@dataclass(slots=True)
class Membership:
    """Starts and stops a fleet's nodes at their scheduled times.

    :param fleet: the simulated nodes. Its ``stays`` give the times at which each one joins and leaves.
    :param drive: the workload driver, which tracks open client requests.
    """

    fleet: Fleet
    drive: Drive

    def plan(self) -> None:
        """Schedule all joins and departures."""
        for name, lifetime in self.fleet.stays.items():
            if lifetime.begins:
                self.fleet.world.at(lifetime.begins, self.fleet.start, name)
            if lifetime.ends is not None:
                self.fleet.world.at(lifetime.ends, self._leave, name)

    def _leave(self, name: str) -> None:
        node, now = self._node(name), self.fleet.world.now
        self.fleet.leaving.add(name)
        if node.alive:
            begin_to_leave(node, LEAVE_SECONDS)
        self._stop_when_idle(name, now + LEAVE_SECONDS)

    def _stop_when_idle(self, name: str, deadline: float) -> None:
        """Stop the node once it is no longer needed, or at time `deadline`."""
        node, world = self._node(name), self.fleet.world
        if node.alive and world.now < deadline and self._needed(node):
            world.at(world.now + POLL_INTERVAL_S, self._stop_when_idle, name, deadline)
        elif node.alive:
            world.kill(name, 0, silent=False)
            self.drive.node_died(name)

    def _needed(self, node: PlanNode) -> bool:
        """Return whether the node verifies for another leader, leads a session, or has an open client request."""
        verifier, leader = (node.machine.roles.get(role) for role in (Role.VERIFIER, Role.LEADER))
        if isinstance(verifier, Verifier):
            served = verifier.sessions.keys() - verifier.followers.all.keys()
            if any(link != LOCAL_FAR for link, _ in served):  # Ignore the in-process link to its own leader.
                return True
        leads = isinstance(leader, Leader) and bool(leader.sessions)
        return leads or any(request.node is node for request in self.drive.live.values())

    def _node(self, name: str) -> PlanNode:
        node = self.fleet.world.nodes[name]
        assert isinstance(node, PlanNode)
        return node
