"""Connect the nodes of a cluster without multicast, from the addresses in their reports (clause PL-7)."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

import trio

from dsdproto.identity import IdentityError, node_id_text, parse_node_id
from reference_nodes.addresses import address_text, peer_address
from reference_nodes.network.known_addresses import KnownAddresses, load_known, merge_unique, save_known
from reference_nodes.network.link import Link
from reference_nodes.network.presence import LOOK_EVERY
from reference_nodes.network.routes import dialable
from reference_nodes.polling import next_poll
from reference_nodes.running import Node

log = logging.getLogger("dsdp.up")

MAX_NODES = 32
"""Maximum number of nodes to remember. As many more may be dialed at addresses that peers report."""
MAX_ADDRESSES = 2
"""Addresses per node that are dialed on another peer's word, on average. A node's own report may have more."""


async def maintain_addresses(node: Node, directory: Path, named: Sequence[str], interfaces: Sequence[str]) -> None:
    """Learn, dial and persist the addresses of the cluster's nodes, until cancelled.

    :param directory: the node's identity directory.
    :param named: the ``--peer`` values. They are stored, like ``interfaces`` (``--interface``), for local commands.
    """
    book = _AddressBook(node, directory, replace(load_known(directory), named=(*named,), interfaces=(*interfaces,)))
    while True:
        book.update()
        with trio.move_on_at(next_poll(LOOK_EVERY)):  # Nothing signals a change of this node's own addresses.
            await node.reports.wait_for_report()


class _AddressBook:
    def __init__(self, node: Node, directory: Path, known: KnownAddresses) -> None:
        self._node, self._directory, self._known = node, directory, known
        self._written: KnownAddresses | None = None
        node.peers.encoders.by_node = {**known.encoders, **node.peers.encoders.by_node}

    def _record_peer(self, link: Link, addresses: tuple[str, ...]) -> None:
        """Remember where the peer of ``link`` listens, replacing any stale addresses for it."""
        known, name = self._known, node_id_text(link.peer_id)
        link.listens = addresses
        if addresses and addresses != known.nodes.get(name):
            # The machine that this one joined through may have moved, and a machine that rejoined has a new ID.
            stale = set(known.nodes.get(name, ())) - set(addresses)
            reached = merge_unique([addresses[0] if each in stale else each] for each in known.reached)
            nodes = [item for item in known.nodes.items() if item[0] != name and set(item[1]) != set(addresses)]
            self._known = replace(known, nodes=dict([*nodes, (name, addresses)][-MAX_NODES:]), reached=reached)

    def update(self) -> None:
        """Dial all known addresses, and save any changes."""
        node = self._node
        reports = {link: x.addresses for link in node.links_to() if (x := node.reports.of(link)) and x.addresses}
        for link, reported in reports.items():
            others = [each.address for each in reported.endpoints]
            trusted = link.certified is None
            self._record_peer(link, listens(link.address, link.dialer, reported.own or "", trusted, others))
        hosts = node.presence.hosts if node.presence is not None else ()
        own = tuple(address_text(host, node.port) for host in hosts if node.port is not None)
        nodes = {name: addresses for name, addresses in self._known.nodes.items() if not self._is_revoked(name)}
        encoders = node.peers.encoders
        for link in node.links_to():
            encoders.record(link)
        encoders.by_node = {name: each for name, each in encoders.by_node.items() if not self._is_revoked(name)}
        self._known = known = replace(self._known, own=own, nodes=nodes, encoders=dict(encoders.by_node))
        linked = {node.node_id, *(link.peer_id for link in node.links_to())}
        reported_by_peer = [
            dialable([each.address for each in reported.neighbours if each.node_id not in linked], link.address)
            for link, reported in reports.items()
        ]
        # Peers take turns, so that one peer's list cannot crowd out the others'.
        unlinked = merge_unique(filter(None, turn) for turn in zip_longest(*reported_by_peer))[
            : MAX_NODES * MAX_ADDRESSES
        ]
        wanted = merge_unique([*known.nodes.values(), unlinked])
        # A linked node's other addresses may be unreachable from here, so they wait until its link is lost.
        linked_names = {*map(node_id_text, linked)}
        absent = {*unlinked, *(each for name, some in nodes.items() if name not in linked_names for each in some)}
        owners = {
            address: link.peer_id
            for link in reports
            for each in link.listens
            if each not in absent and (address := peer_address(each))
        }
        node.peers.dial_known(filter(None, (peer_address(each) for each in wanted if each not in own)), owners=owners)
        if known != self._written:
            self._written = known
            try:
                save_known(self._directory, known)
            except OSError as error:
                log.warning("cannot save the other nodes' addresses for the next start: %s", error)

    def _is_revoked(self, name: str) -> bool:
        """Return whether the node with this ID is revoked, or the stored ID is malformed."""
        barred = self._node.peers.barred
        try:
            return barred is not None and bool(barred.refusal(parse_node_id(name)))
        except IdentityError:
            return True


def listens(address: str, dialed: bool, reported: str, trusted: bool, others: Sequence[str] = ()) -> tuple[str, ...]:
    """Return where the peer of a link listens. A peer that is not ``trusted`` can name only a port on its own host."""
    host, _, port = address.rpartition(":")
    if not dialed:  # Then the link's port is arbitrary, but its host can be reached from here.
        port = reported.rpartition(":")[2]
    claimed = (*others, reported) if trusted else ()
    return merge_unique([dialable([address_text(host.strip("[]"), port), *claimed], address)])
