"""Whether there are voters enough for the commit profile `quorum`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dsdproto.registry import Role

if TYPE_CHECKING:
    from reference_nodes.running import Node

VOTERS = 3
GATHER_SECONDS = 1.0
"""How long `--commit auto` looks for voters, and `--commit quorum` for those that the text could go on at."""


async def gather_voters(node: Node, since: float | None = None) -> bool:
    """Whether as many voters are connected as a group usually has; waits a moment for them.

    :param since: when that moment began, on Trio's clock; None: now.
    """
    import trio  # `dsdp run --help` works without it

    with trio.move_on_at((trio.current_time() if since is None else since) + GATHER_SECONDS):
        await node.wait_for(Role.VOTER, VOTERS)
    return len(node.links_to(Role.VOTER)) >= VOTERS
