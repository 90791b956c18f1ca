"""Load a model elsewhere after its machine was lost."""

from __future__ import annotations

import logging
from contextlib import suppress

from reference_nodes.recovery.loop import LOAD_DELAY_S
from reference_nodes.request_error import RequestError
from reference_nodes.running import Node
from reference_nodes.sessions import NoLeader
from reference_nodes.text.models.on_demand import chosen_model, load_on_demand

log = logging.getLogger("dsdp.client")


async def reload_model(node: Node, name: str) -> None:
    """Return once some machine serves the model, or none can load it. The lost machine may then still come back."""
    try:
        await load_on_demand(node, name, node.targets)
    except RequestError as error:
        log.info("%s", error)


async def find_leader(node: Node, wait: float, voting: bool = False) -> int:
    """Return a new client's link to a leader. If none is left, a machine becomes one by loading the default model.

    Raises NoLeader after ``wait`` seconds, not counting that load.
    """
    delay_s = min(wait, LOAD_DELAY_S)
    with suppress(NoLeader):
        return await node.leader_link(None, delay_s, voting=voting)
    if model := chosen_model(node):
        await reload_model(node, model)
    return await node.leader_link(None, wait, voting=voting, waited=delay_s)
