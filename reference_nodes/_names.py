"""What people call the machines of a cluster. Names are for reading: only a node id says who somebody is.

A machine that joined has its name in its certificate. The one that began the cluster has the default name there, and
so has one whose certificate was renewed; such a machine tells its host name in its status document.
"""

from __future__ import annotations

import socket
from contextlib import suppress

import trio

from dsdpmodels.disk import from_json
from dsdproto.identity import short_node_id
from dsdproto.registry import Role
from reference_nodes.network.link import Link
from reference_nodes.paths import DEFAULT_NAME, name_of_host
from reference_nodes.plain import plain
from reference_nodes.running import Node
from reference_nodes.trust.certificates import certificate_name

LONGEST = 48
"""Characters of a name that are shown; our own authority issues no longer one."""
PATIENCE = 1.0
"""Seconds that anybody waits for a name."""


def machine_name(node: Node, node_id: bytes) -> str:
    """The name of this node's machine, or of one that it has been linked to: one line that is safe to print.

    Where two have one name, the short node id follows in brackets. Where no name is known, it is the short node id.
    """
    names = node.peers.names | {node.node_id: _own_name(node)}
    name = names.get(node_id, DEFAULT_NAME)
    if name in ("", DEFAULT_NAME):
        return short_node_id(node_id)
    namesakes = {other for other, called in names.items() if called == name and other != node_id}
    if set(node.hello.roles) == {Role.CLIENT}:  # a machine's client has the name of its node
        namesakes.discard(node.node_id)
    if node.link_to(node_id) is not None:  # a machine that was set up anew takes its name back
        namesakes = {other for other in namesakes if node.link_to(other) is not None}
    shown = " ".join(plain(name).split())[:LONGEST]
    return f"{shown} ({short_node_id(node_id)})" if namesakes else shown


async def learn_name(node: Node, link: Link) -> None:
    """Ask a peer whose certificate has the default name. An answer that comes after :data:`PATIENCE` still counts."""
    answered = trio.Event()

    async def ask() -> None:
        with suppress(trio.EndOfChannel, ValueError):
            match from_json(await link.ask_status()) if link.up else None:
                case {"machine": str(host)}:
                    node.peers.names[link.peer_id] = name_of_host(host)
        answered.set()

    if node.peers.names.get(link.peer_id) == DEFAULT_NAME:
        node.nursery.start_soon(ask)
        with trio.move_on_after(PATIENCE):
            await answered.wait()


def _own_name(node: Node) -> str:
    name = node.config.name if node.identity is None else certificate_name(node.identity.certificate)
    return name_of_host(socket.gethostname()) if name == DEFAULT_NAME else name
