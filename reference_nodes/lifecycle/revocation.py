"""Applies the machine's trust store to a running node: exchanges lists, and closes links to revoked peers (J-13).

The trust store holds the revocation lists that the cluster's certificate authority has signed. Each list has a
version number, and names the revoked nodes and fleets (machines that share a reusable join token).
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

import trio

from dsdproto.identity import short_node_id
from dsdproto.wire import messages as m
from reference_nodes.addresses import parse_address
from reference_nodes.network.known_addresses import local_addresses_and_interfaces
from reference_nodes.network.link import Link
from reference_nodes.paths import cluster_dir
from reference_nodes.polling import next_poll
from reference_nodes.running import Node
from reference_nodes.trust import NodeIdentity
from reference_nodes.trust.lists import Revoked, from_message, to_message
from reference_nodes.trust.members import members
from reference_nodes.trust.store import REVOKED_TEXT, entries_for

log = logging.getLogger("dsdp.revoked")

LOOK_EVERY = 1.0
"""Seconds between checks of open links against revocation lists that other processes on this machine have stored."""
REINSTATE_WAIT_S = 6.0
"""Seconds that a revoked node waits at startup for a list that reinstates it. Peers redial within this time."""
MAX_LOGGED_NAMES = 4
"""Maximum number of machines named in one log line."""


class Revocation:
    """Enforces the trust store's revocation lists on one node's links."""

    def __init__(self, node: Node, identity: NodeIdentity) -> None:
        self._node, self._identity = node, identity
        self._store = identity.trust_store
        self._store.refresh()
        self._enforced = self._store.entries
        self._sent: dict[int, tuple[Revoked, ...]] = {}
        """the list versions already sent, by link number"""
        self._received: dict[bytes, Revoked] = {}
        """the last list that each connected peer sent and that was current on this node"""

    def refusal(self, node_id: bytes) -> str:
        """Return why a node may not have a link, or an empty string."""
        # Check the certificates of that node's links that have not come up yet.
        new = [link for link in self._node.peers.open_links() if link.peer_id == node_id and not link.lived]
        revoked = any(link.certificate and self._store.is_revoked(link.certificate) for link in new)
        return f"it {REVOKED_TEXT}" if revoked or node_id in self._store.entries else ""

    def message(self) -> m.Revoked:
        """Return the highest-numbered revocation list as a message."""
        return to_message((Revoked(), *self._store.editions)[-1])

    def confirmed_by(self, node_id: bytes) -> bool:
        """Return whether a linked peer has echoed the current list, which every node does when it adopts one."""
        return (self._received.get(node_id),) == self._store.editions

    async def wait_until_member(self) -> None:
        """If this node is revoked, wait for peers to relay a `dsdp revoke --undo`. Raises NodeRevoked if none does."""
        if self._is_revoked():
            self._node.peers.dial_known(
                map(parse_address, (*self._node.config.known, *local_addresses_and_interfaces(self._identity)[0]))
            )
            with trio.move_on_after(REINSTATE_WAIT_S):
                while self._is_revoked():
                    self.enforce()
                    await trio.sleep(0.05)
            self._identity.check_membership()

    async def run(self) -> None:
        """Run until cancelled, or until this node is revoked, which cancels all of its tasks."""
        self._store.reserve_space()
        while not self._is_revoked():
            self.enforce()
            with trio.move_on_at(next_poll(LOOK_EVERY)):
                await self._node.peers.wait_for_change()
        self._node.nursery.cancel_scope.cancel()

    def look(self) -> None:
        """Read the lists that other processes on this machine have stored."""
        self._store.refresh()

    def take(self, message: m.Revoked, sender: bytes | None = None) -> None:
        """Store and enforce a revocation list that a peer sent."""
        revocation_list = from_message(message)
        self._store.add(revocation_list)
        if sender is not None and revocation_list in self._store.editions:
            self._received[sender] = revocation_list
        self.enforce()

    def _is_revoked(self) -> bool:
        return self._store.is_revoked(self._identity.certificate)

    def enforce(self) -> None:
        """Send new lists to all peers, and close the links of those that were revoked."""
        # The lists go out first, so that a revoked peer learns why its link closes.
        self._send_lists()
        entries = self._store.entries
        added, self._enforced = entries - self._enforced, entries
        if added:
            links = self._node.peers.open_links()
            revoked = [link for link in links if link.certificate and entries_for(link.certificate) & entries]
            for link in revoked:
                link.close(f"it {REVOKED_TEXT}")
            self._node.weights.close_revoked(self._store.is_revoked)
            if not self._is_revoked():
                self._log(added, revoked)

    def _send_lists(self) -> None:
        links, current_lists = self._node.links_to(), self._store.editions
        for link in links:
            for revocation_list in current_lists:
                if revocation_list not in self._sent.get(link.number, ()):
                    link.send(0, to_message(revocation_list))
        self._sent = {link.number: current_lists for link in links}
        linked = {link.peer_id for link in links}
        self._received = {peer: revocation_list for peer, revocation_list in self._received.items() if peer in linked}

    def _log(self, added: frozenset[bytes], closed: list[Link]) -> None:
        known = dict(self._node.peers.names)
        with suppress(OSError):
            known |= {each.node: each.name for each in members(cluster_dir(self._identity.directory.parent.parent))}
        names = {link.peer_id: link.name for link in closed} | {node: known[node] for node in added & known.keys()}
        labels = sorted(f"{name} ({short_node_id(node)})" for node, name in names.items())
        who = ", ".join(labels[:MAX_LOGGED_NAMES]) + (
            f" and {len(labels) - MAX_LOGGED_NAMES} more" if len(labels) > MAX_LOGGED_NAMES else ""
        )
        # Short-lived CLI clients, which do not listen, need no warning.
        level = logging.WARNING if self._node.peers.own else logging.INFO
        log.log(level, "revoked by the cluster's authority: %s", who or f"{len(added)} id(s) unknown to this node")


def trust_message_handler(revocation: Revocation, renewal: Any) -> Any:
    """Return a link's handler for revocation and certificate renewal messages."""

    def handle(peer_id: bytes, message: Any) -> Any:
        if isinstance(message, m.Revoked):
            revocation.take(message, peer_id)
            return None
        return renewal(peer_id, message)

    return handle
