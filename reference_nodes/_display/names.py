"""What people call the machines of a cluster. Names are for reading: only a node id says who somebody is.

A machine that joined has its name in its certificate. The one that began the cluster has the default name there, and
so has one whose certificate was renewed; such a machine tells its host name in its status document.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress

import trio

from dsdpmodels.disk import from_json
from dsdproto.identity import node_id_text, short_node_id
from dsdproto.registry import Role
from dsdproto.wire.messages import DrafterEntry
from reference_nodes._display.status_view import StatusView, attributed, believed, names_in
from reference_nodes.network._link_limits import prune_names
from reference_nodes.network.link import Link
from reference_nodes.paths import DEFAULT_NAME, name_of_host
from reference_nodes.running import Node
from reference_nodes.trust.certificates import certificate_name

LONGEST = 48
"""Characters of a name that are shown; our own authority issues no longer one."""
SPOKEN = 13
"""Characters of a node id's text that :mod:`dsdproto.roles.group` names a machine by."""
PATIENCE = 1.0
"""Seconds that anybody waits for a peer's status document."""


def machine_name(node: Node, node_id: bytes) -> str:
    """The name of this node's machine, or of one that it has been linked to: one line that is safe to print.

    Where two have one name, the short node id follows in brackets. Where no name is known, it is the short node id.
    """
    if node_id in node.guests.known:  # It must not pass for a machine of the cluster.
        return StatusView(f"guest {node.guests.known[node_id] or short_node_id(node_id)}").text
    names = node.peers.names | {node.node_id: _own_name(node)}
    name = names.get(node_id, DEFAULT_NAME)
    if name in ("", DEFAULT_NAME):
        return short_node_id(node_id)
    namesakes = {other for other, called in names.items() if called == name and other != node_id}
    if set(node.hello.roles) == {Role.CLIENT}:  # a machine's client has the name of its node
        namesakes.discard(node.node_id)
    if node.link_to(node_id) is not None:  # a machine that was set up anew takes its name back
        namesakes = {other for other in namesakes if node.link_to(other) is not None}
    shown = StatusView(name).text[:LONGEST]
    return f"{shown} ({short_node_id(node_id)})" if namesakes else shown


def with_names(node: Node, text: str) -> str:
    """With names in place of the beginnings of node ids, by which the role machines speak of their peers."""
    for node_id in node.peers.names:
        text = text.replace(node_id_text(node_id)[:SPOKEN], machine_name(node, node_id))
    return text


async def peer_status(link: Link) -> StatusView:
    """Ask a peer for its status document, and return it attributed; empty if the link ends or it is no JSON."""
    with suppress(trio.EndOfChannel, ValueError):
        if link.up:
            return StatusView(attributed(from_json(await link.ask_status()), link.peer_id, link.certified))
    return StatusView(None)


async def learn_name(node: Node, link: Link, *others: bytes) -> None:
    """Ask a peer for its name, unless its certificate has it, and for those of ``others`` that are not known here.

    An answer that comes after :data:`PATIENCE` still counts.
    """
    names, answered = node.peers.names, trio.Event()
    unknown = [each for each in others if names.get(each, DEFAULT_NAME) == DEFAULT_NAME]

    async def ask() -> None:
        if document := await peer_status(link):
            told = names_in(believed(document))
            names.update({each: name for each in unknown if (name := told.get(node_id_text(each)))})
            if names.get(link.peer_id) == DEFAULT_NAME:
                names[link.peer_id] = name_of_host(document["machine"].text)
        answered.set()

    if unknown or names.get(link.peer_id) == DEFAULT_NAME:
        node.nursery.start_soon(ask)
        with trio.move_on_after(PATIENCE):
            await answered.wait()


async def drafter_names(node: Node, drafters: Mapping[int, DrafterEntry]) -> dict[int, str]:
    """The machine of each drafter of a session. A client has no links to drafters, so its leaders tell."""
    prune_names(node.peers.names, node.peers.links.values())
    for link in node.links_to(Role.LEADER) if drafters else ():
        await learn_name(node, link, *(entry.node_id for entry in drafters.values()))
    for entry in drafters.values():
        node.peers.names.setdefault(entry.node_id, "")  # nobody is asked again after each answer
    return {number: machine_name(node, entry.node_id) for number, entry in drafters.items()}


def _own_name(node: Node) -> str:
    name = node.config.name if node.identity is None else certificate_name(node.identity.certificate)
    return name_of_host(socket.gethostname()) if name == DEFAULT_NAME else name
