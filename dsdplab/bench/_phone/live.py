"""Connect the real browser tab to a real node over a WebSocket, and let it draft for the sessions that ask for it."""

from __future__ import annotations

import secrets
import tempfile
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import trio

from dsdplab.bench._phone.tab import Tab
from dsdplab.bench._simulated_cluster import StageError
from dsdplab.profile.measure import Report
from dsdpmodels.compute import ONE_THREAD
from dsdproto.identity import guest_id
from dsdproto.policy.windows import Sized
from dsdproto.registry import Role
from dsdproto.roles.leader import LeaderConfig
from dsdproto.wire.messages import Contract
from reference_nodes.client import open_session
from reference_nodes.node import NodeConfig, open_node
from reference_nodes.runtime.offers import LoadedTarget
from reference_nodes.text.response.session_stats import Generation
from reference_nodes.trust import create_identity, init_cluster

LEADER = LeaderConfig(never_slower=False, window_policy=partial(Sized, size=4, patience=0.5))
"""Wait up to 0.5 s for 4 draft tokens even if they do not help, so that any target and machine exercise them."""


async def draft_live(
    tab: Tab, model: str, contracts: Sequence[Contract], progress: Report
) -> tuple[list[Generation], LoadedTarget]:
    """Return the response to each request, and the node's target model for reuse, since it is slow to load.

    Raises StageError if the tab cannot connect. Errors from the node propagate.
    """
    key, responses = secrets.token_hex(16), []
    progress("loading the target", 0, 1)
    with tempfile.TemporaryDirectory(prefix="dsdp-", ignore_cleanup_errors=True) as home:
        identity = create_identity(init_cluster(Path(home) / "cluster", "local"), Path(home), "target")
        roles = (Role.CLIENT, Role.LEADER, Role.VERIFIER)
        async with open_node(NodeConfig(roles, identity, target=model, compute=ONE_THREAD, leader=LEADER)) as node:
            assert node.address is not None
            node.guests.welcome(guest_id(key))  # Allow the tab to connect with this key.
            if error := await trio.to_thread.run_sync(tab.join, node.address, key):
                raise StageError(f"the browser tab could not connect to the node: {error}")
            for number, contract in enumerate(contracts):
                progress("the real tab", number, len(contracts))
                responses.append(Generation())
                async with open_session(node, contract, guest=guest_id(key)) as session:
                    async for item in session:
                        responses[-1].note(item, 0.0)
            await trio.to_thread.run_sync(tab.leave)
    return responses, node.loaded[Role.VERIFIER]
