"""Limit the links that an authenticated peer may hold, and the names of departed peers that a node remembers."""

from __future__ import annotations

from collections.abc import Collection

import trio

from dsdproto.policy._bounds import forget_departed, within_share
from dsdproto.registry import Role
from reference_nodes.network.interfaces import is_loopback
from reference_nodes.network.link import Link
from reference_nodes.network.transport import Opened
from reference_nodes.trust.limits import certified_roles, fleet_of

MAX_WORKER_LINKS = 16
"""Limit for an identity whose certificate excludes the client role. Clients need more: each `dsdp run` is a link."""
RESERVED_LINKS = 8
"""Extra links beyond a node's limit: this many for peers that joined with a plain token, as many for local commands."""
MAX_DEPARTED_NAMES = 256


def has_all_roles(opened: Opened) -> bool:
    """Return whether the peer's certificate allows every role."""
    return opened.certificate is None or certified_roles(opened.certificate) is None


def link_refusal(opened: Opened, transport: trio.SocketStream, links: Collection[Link], limit: int) -> str:
    """Return why an accepted connection may not become a link, or an empty string if it may.

    :param links: all open links, including those that have not sent HELLO.
    """
    free, held = limit - len(links), 0
    if opened.certificate is not None:
        held = sum(link.certified_id == opened.node_id for link in links)
        roles = certified_roles(opened.certificate)
        if roles is not None and Role.CLIENT not in roles:
            if held >= MAX_WORKER_LINKS:
                return f"{opened.name!r} has reached its limit of {MAX_WORKER_LINKS} links"
        elif _is_local(opened, transport):
            free += 2 * RESERVED_LINKS
        elif roles is None and fleet_of(opened.certificate) is None:
            free += RESERVED_LINKS
    if free <= 0:
        return f"this node has reached its limit of {limit} links"
    return "" if within_share(held, free) else f"{opened.name!r} has used its share of this node's {limit} links"


def _is_local(opened: Opened, transport: trio.SocketStream) -> bool:
    if opened.address.startswith("ws://"):  # The socket's peer is a proxy.
        return False
    try:
        peer = transport.socket.getpeername()[0]
        return is_loopback(peer) or peer == transport.socket.getsockname()[0]
    except OSError:
        return False


def prune_names(names: dict[bytes, str], links: Collection[Link], departed: bytes | None = None) -> None:
    """Keep the names of linked peers and of those that left most recently, ``departed`` being the latest."""
    if departed is not None and departed in names:
        names[departed] = names.pop(departed)
    forget_departed(names, {link.peer_id for link in links}, MAX_DEPARTED_NAMES)
