"""Fetch the linked machines' status documents for the web UI, once for all of its tabs."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

import trio

from dsdproto.identity import node_id_text
from dsdproto.registry import Role
from reference_nodes.cluster.status_view import StatusView
from reference_nodes.display.names import peer_status
from reference_nodes.network.known_members import known_members
from reference_nodes.network.link import Link
from reference_nodes.running import Node

REFRESH_S = 1.9
"""Minimum seconds between two requests to a machine: every second poll of a tab."""
MAX_AGE_S = 8.0
"""An older document is not shown, as when the first tab opens after a long time."""
FIRST_WAIT_S = 1.0
"""Seconds to wait for a machine whose status is unknown, so that the first view is complete."""
MAX_MEMBERS = 64
"""Further machines are shown with only what their links tell."""


@dataclass(slots=True)
class _Entry:
    document: StatusView
    due: float = -inf
    received: float = -inf
    refreshed: trio.Event = field(default_factory=trio.Event)


class MemberStatuses:
    """The latest status of each peer. Nothing is requested while no tab is open."""

    def __init__(self) -> None:
        self._entries: dict[Link, _Entry] = {}
        self._seen: set[bytes] = set()

    def expected(self, node: Node) -> dict[str, str]:
        """Return the names of the machines that should be connected, by node ID. An empty name is unknown.

        These are the members that ``dsdp status`` expects, and any other that a tab has shown and that is not revoked.
        """
        barred = node.peers.barred
        self._seen = {peer for peer in self._seen if peer in node.peers.departed or node.peers.linked(peer)}
        seen = {node_id_text(peer): "" for peer in self._seen if not (barred and barred.refusal(peer))}
        return seen | (known_members(node.identity) if node.identity else {})

    async def latest(self, node: Node) -> list[StatusView]:
        """Return the recent documents, and request newer ones. A slow machine delays the first call by a second."""
        links = [link for link in node.links_to() if link.peer and set(link.peer.roles) != {Role.CLIENT}]
        entries = {link: self._entries.get(link) or _Entry(StatusView(None)) for link in links[:MAX_MEMBERS]}
        self._entries = entries
        self._seen |= {link.peer_id for link in entries}
        oldest = trio.current_time() - MAX_AGE_S
        for link, entry in entries.items():
            if trio.current_time() >= entry.due:
                entry.due = inf
                entry.refreshed = trio.Event()
                node.nursery.start_soon(_refresh, link, entry)
        with trio.move_on_after(FIRST_WAIT_S):
            for entry in entries.values():
                if entry.received < oldest:
                    await entry.refreshed.wait()
        return [each.document for link, each in entries.items() if link.up and each.document and each.received > oldest]


async def _refresh(link: Link, entry: _Entry) -> None:
    due = trio.current_time() + REFRESH_S
    entry.document = await peer_status(link)
    entry.received = trio.current_time()
    entry.due = due
    entry.refreshed.set()
