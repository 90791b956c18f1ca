"""Swap a running node's draft model. Peers are notified only on the draft plane (clause D-20)."""

from __future__ import annotations

from dataclasses import replace

from dsdpmodels.base import capacity_of, prefix_cache_of, sessions_of
from dsdproto.effects import Effect
from dsdproto.node import NodeMachine
from dsdproto.registry import Role
from dsdproto.roles.drafter import Drafter
from reference_nodes.running import Node
from reference_nodes.runtime.offers import LoadedDraft


async def draft_with(node: Node, loaded: LoadedDraft) -> None:
    """Draft with ``loaded`` from the next session on. Current sessions continue without this drafter.

    The node must have the drafter role, and the new model must have the same vocabulary as the old one.
    """

    def change(machine: NodeMachine, now: float) -> list[Effect]:
        drafter = machine.roles[Role.DRAFTER]
        assert isinstance(drafter, Drafter)
        node.loaded[Role.DRAFTER], node.host.executors[Role.DRAFTER] = loaded, loaded.executor
        others = (offer for offer in node.hello.models if offer.role != Role.DRAFTER)
        node.hello = machine.hello = replace(node.hello, models=(*others, loaded.offer))
        limits = capacity_of(loaded.backend), sessions_of(loaded.backend, node.config.max_drafted)
        return machine.perform(
            Role.DRAFTER, drafter.change(loaded.offer, *limits, prefix_cache_of(loaded.backend)), now
        )

    await node.host.call(change)
