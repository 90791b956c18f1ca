"""The nodes of a cluster get to know each other without multicast, and remember where they met.

A node asks each peer for its status document. That says where the peer listens, and where those listen that it is
linked to. The node dials them all. It remembers the addresses of those that it was linked to itself.
"""

from __future__ import annotations

import ipaddress
import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

import trio

from dsdproto.identity import IdentityError, node_id_text, parse_node_id
from dsdproto.registry import Role
from reference_nodes.addresses import address_text, peer_address
from reference_nodes.network._known import Known, joined, keep_known, mapping, recall_known, texts
from reference_nodes.network.interfaces import is_loopback
from reference_nodes.network.link import Link
from reference_nodes.network.presence import LOOK_EVERY
from reference_nodes.running import Node
from reference_nodes.textfiles import from_json

log = logging.getLogger("dsdp.up")

MOST_NODES = 32
"""That are remembered, and as many that a node dials by hearsay."""
MOST_ADDRESSES = 2
"""Of one node: where it was reached, and where it says that it listens."""
ASK_AGAIN = (1.0, 60.0)
"""Seconds until a peer is asked again: at first, and at most. Two that join at one moment miss each other at first."""


async def keep_in_touch(node: Node, directory: Path, named: Sequence[str], interfaces: Sequence[str]) -> None:
    """Runs until cancelled.

    :param directory: of the node's identity.
    :param named: its ``--peer``, and ``interfaces`` its ``--interface``: commands that ask here begin with them.
    """
    meeting = _Meeting(node, directory, replace(recall_known(directory), named=(*named,), interfaces=(*interfaces,)))
    async with trio.open_nursery() as nursery:
        while True:
            for link in node.links_to():
                if link not in meeting.hearsay and link.peer is not None and set(link.peer.roles) != {Role.CLIENT}:
                    meeting.hearsay[link] = {}
                    nursery.start_soon(meeting.ask, link)
            meeting.update()
            with trio.move_on_after(LOOK_EVERY):  # its own addresses change without a word
                await node.peers.wait_for_change()


class _Meeting:
    def __init__(self, node: Node, directory: Path, known: Known) -> None:
        self.hearsay: dict[Link, dict[str, tuple[str, ...]]] = {}
        """for each link that is asked: where its peer says that other nodes listen, by their ids"""
        self._node, self._directory, self._known = node, directory, known
        self._written: Known | None = None

    async def ask(self, link: Link) -> None:
        """For as long as the link lives. No question is given up: its answer would be taken for that of the next."""
        pause, longest = ASK_AGAIN
        with suppress(trio.EndOfChannel):
            while link.up:
                try:
                    document = mapping(from_json(await link.ask_status()))
                except ValueError:
                    document = {}
                self._meet(link, listens(link.address, link.dialer, document))
                self.hearsay[link] = hearsay(link.address, document)
                self.update()
                await trio.sleep(pause)
                pause = min(2 * pause, longest)
        del self.hearsay[link]

    def _meet(self, link: Link, addresses: tuple[str, ...]) -> None:
        known, name = self._known, node_id_text(link.peer_id)
        link.listens = addresses
        if addresses and addresses != known.nodes.get(name):
            # The machine that this one joined through may have moved, and one that joined anew has another id.
            gone = set(known.nodes.get(name, ())) - set(addresses)
            reached = joined([addresses[0] if each in gone else each] for each in known.reached)
            nodes = [item for item in known.nodes.items() if item[0] != name and set(item[1]) != set(addresses)]
            self._known = replace(known, nodes=dict([*nodes, (name, addresses)][-MOST_NODES:]), reached=reached)

    def update(self) -> None:
        """Dial all that is known now, and keep what has changed."""
        node = self._node
        hosts = node.presence.hosts if node.presence is not None else ()
        own = tuple(address_text(host, node.port) for host in hosts if node.port is not None)
        nodes = {name: addresses for name, addresses in self._known.nodes.items() if not self._barred(name)}
        self._known = known = replace(self._known, own=own, nodes=nodes)
        linked = {node_id_text(each) for each in (node.node_id, *(link.peer_id for link in node.links_to()))}
        reports = [said for link, said in self.hearsay.items() if link.up]
        told = [joined(addresses for name, addresses in said.items() if name not in linked) for said in reports]
        # Peers take turns, so that one peer's list cannot crowd out the others'.
        strangers = joined(filter(None, turn) for turn in zip_longest(*told))[: MOST_NODES * MOST_ADDRESSES]
        wanted = joined([*known.nodes.values(), strangers])
        node.peers.dial_known(filter(None, (peer_address(each) for each in wanted if each not in own)))
        if known != self._written:
            self._written = known
            try:
                keep_known(self._directory, known)
            except OSError as error:
                log.warning("the next start will not know where the other nodes are: %s", error)

    def _barred(self, name: str) -> bool:
        """Whether the cluster has put this node out, or the file was damaged there."""
        barred = self._node.peers.barred
        try:
            return barred is not None and bool(barred.refusal(parse_node_id(name)))
        except IdentityError:
            return True


def listens(address: str, dialed: bool, document: dict[str, Any]) -> tuple[str, ...]:
    """Where the peer of a link listens, by the link's address and the peer's status document."""
    host, _, port = address.rpartition(":")
    said = _usable(texts([document.get("address")]), address)
    if not dialed:  # then the link's port is any, and its host is one that is reached from here
        port = str(document.get("address")).rpartition(":")[2]
    return joined([_usable([address_text(host.strip("[]"), port)], address), said])


def hearsay(teller: str, document: dict[str, Any]) -> dict[str, tuple[str, ...]]:
    """Where other nodes listen, by their ids, as the status document of the peer at the address ``teller`` has it."""
    links = document.get("links")
    found = {}
    for link in map(mapping, links if isinstance(links, list) else ()):
        # Earlier versions do not say where their peers listen, but a link that they dialed does.
        said = texts(link.get("listens") or ([link.get("address")] if link.get("dialed") else None))
        if isinstance(link.get("node"), str) and (addresses := _usable(said[:MOST_ADDRESSES], teller)):
            found[link["node"]] = addresses
    return dict(list(found.items())[:MOST_NODES])


def _usable(addresses: Iterable[str], teller: str) -> tuple[str, ...]:
    """Those that mean one machine, and here the same as at ``teller``. Names are not looked up on a peer's word."""
    near = is_loopback(teller.rpartition(":")[0].strip("[]"))
    found = []
    for host, port in filter(None, (peer_address(each) for each in addresses if len(each) < 64)):
        with suppress(ValueError):
            ip = ipaddress.ip_address(host)
            if not (ip.is_unspecified or ip.is_multicast or "%" in host) and (near or not ip.is_loopback):
                found.append(address_text(host, port))
    return tuple(found)
