"""Link a short-lived client to all nodes of its cluster. By itself, it looks only for leaders and voters."""

from __future__ import annotations

import trio

from reference_nodes.addresses import peer_address
from reference_nodes.network.routes import dialable
from reference_nodes.running import Node

DIAL_TIMEOUT_S = 2.0


async def link_to_neighbours(node: Node) -> None:
    """Dial the nodes that linked peers report (clause PL-7). Wait briefly for those links, and for their reports."""
    await node.reports.gather()
    missing: dict[bytes, list[str]] = {}
    for link in node.links_to():
        report = node.reports.of(link)
        for each in report.addresses.neighbours if report and report.addresses else ():
            if node.link_to(each.node_id) is None:
                missing.setdefault(each.node_id, []).extend(dialable([each.address], link.address))
    addresses = [place for texts in missing.values() for place in map(peer_address, texts) if place]
    node.peers.dial_known(addresses, "neighbour")
    with trio.move_on_after(DIAL_TIMEOUT_S):
        while any(texts and node.link_to(node_id) is None for node_id, texts in missing.items()):
            await node.peers.wait_for_change()
    await node.reports.gather()
