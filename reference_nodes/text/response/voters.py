"""Check whether enough voters are connected for the commit profile `quorum`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dsdproto.registry import Role

if TYPE_CHECKING:
    from reference_nodes.running import Node

VOTERS = 3
GATHER_SECONDS = 1.0
"""Seconds to wait for voters: `--commit auto` to choose a profile, `--commit quorum` to have failover peers."""


async def gather_voters(node: Node, since: float | None = None) -> bool:
    """Wait briefly for :data:`VOTERS` voters to connect, and return whether they have.

    :param since: start of the waiting period on Trio's clock; None means now.
    """
    import trio  # `dsdp run --help` works without it

    with trio.move_on_at((trio.current_time() if since is None else since) + GATHER_SECONDS):
        await node.wait_for(Role.VOTER, VOTERS)
    return len(node.links_to(Role.VOTER)) >= VOTERS
