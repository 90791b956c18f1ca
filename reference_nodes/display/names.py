"""Display names for the machines of a cluster. Names are only for display: the node ID is what identifies a node.

A machine that joined has its name in its certificate. The machine that created the cluster has the default name there,
as does one whose certificate was renewed. Those machines report their host name in their status document.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress

import trio

from dsdpmodels.disk import from_json
from dsdproto.identity import node_id_text, parse_node_id, short_node_id
from dsdproto.registry import Role
from dsdproto.wire.messages import DrafterEntry
from reference_nodes.cluster.status_view import StatusView, attributed, names_in, trusted_fields
from reference_nodes.network.link import Link
from reference_nodes.network.link_limits import prune_names
from reference_nodes.paths import DEFAULT_NAME, name_of_host
from reference_nodes.running import Node
from reference_nodes.trust.certificates import certificate_name

MAX_NAME_CHARS = 48
"""Maximum characters of a name to display. DSDP's own certificate authority issues no longer names."""
NODE_ID_PREFIX_CHARS = 13
"""Length of the node ID prefix that :mod:`dsdproto.roles._pipeline_stages` uses in its messages."""
STATUS_TIMEOUT_S = 1.0
"""Seconds to wait for a peer's status document."""


def machine_name(node: Node, node_id: bytes) -> str:
    """Return the display name of this node or of a current or former peer, as one line that is safe to print.

    If two machines share a name, the short node ID follows in parentheses. An unnamed machine gets its short node ID.
    """
    if node_id in node.guests.known:  # A guest must not be mistaken for a cluster member.
        return StatusView(f"guest {node.guests.known[node_id] or short_node_id(node_id)}").text
    names = node.peers.names | {node.node_id: _own_name(node)}
    name = names.get(node_id, DEFAULT_NAME)
    if name in ("", DEFAULT_NAME):
        return short_node_id(node_id)
    namesakes = {other for other, called in names.items() if called == name and other != node_id}
    if set(node.hello.roles) == {Role.CLIENT}:  # A machine's client and its node share a name.
        namesakes.discard(node.node_id)
    if node.link_to(node_id) is not None:  # A reinstalled machine takes over its old name.
        namesakes = {other for other in namesakes if node.link_to(other) is not None}
    shown = StatusView(name).text[:MAX_NAME_CHARS]
    return f"{shown} ({short_node_id(node_id)})" if namesakes else shown


def name_of_id(node: Node, node_id: str) -> str:
    """Like :func:`machine_name`, for a node ID as text."""
    return machine_name(node, parse_node_id(node_id))


def with_names(node: Node, text: str) -> str:
    """Replace the node ID prefixes in a message from the role state machines with machine names."""
    for node_id in (node.node_id, *node.peers.names):
        text = text.replace(node_id_text(node_id)[:NODE_ID_PREFIX_CHARS], machine_name(node, node_id))
    return text


async def peer_status(link: Link) -> StatusView:
    """Fetch a peer's status document and apply :func:`attributed`. Empty if the link closes or the JSON is invalid."""
    with suppress(trio.EndOfChannel, ValueError):
        if link.up:
            return StatusView(attributed(from_json(await link.ask_status()), link.peer_id, link.certified))
    return StatusView(None)


async def learn_name(node: Node, link: Link, *others: bytes) -> None:
    """Ask a peer for its name, unless its certificate has it, and for the names of any unknown nodes in ``others``.

    Waits at most :data:`STATUS_TIMEOUT_S` seconds, but a later response is still recorded.
    """
    names, answered = node.peers.names, trio.Event()
    unknown = [each for each in others if names.get(each, DEFAULT_NAME) == DEFAULT_NAME]

    async def ask() -> None:
        if document := await peer_status(link):
            reported = names_in(trusted_fields(document))
            names.update({each: name for each in unknown if (name := reported.get(node_id_text(each)))})
            if names.get(link.peer_id) == DEFAULT_NAME:
                names[link.peer_id] = name_of_host(document["machine"].text)
        answered.set()

    if unknown or names.get(link.peer_id) == DEFAULT_NAME:
        node.nursery.start_soon(ask)
        with trio.move_on_after(STATUS_TIMEOUT_S):
            await answered.wait()


async def drafter_names(node: Node, drafters: Mapping[int, DrafterEntry]) -> dict[int, str]:
    """Return machine names by drafter number. A client has no links to drafters, so it asks its leaders."""
    prune_names(node.peers.names, node.peers.links.values())
    for link in node.links_to(Role.LEADER) if drafters else ():
        await learn_name(node, link, *(entry.node_id for entry in drafters.values()))
    for entry in drafters.values():
        node.peers.names.setdefault(entry.node_id, "")  # Avoids asking again after every response.
    return {number: machine_name(node, entry.node_id) for number, entry in drafters.items()}


def _own_name(node: Node) -> str:
    name = node.config.name if node.identity is None else certificate_name(node.identity.certificate)
    return name_of_host(socket.gethostname()) if name == DEFAULT_NAME else name
