"""Choose the interfaces on which a client discovers nodes, and check that multicast DNS works on them."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from reference_nodes.addresses import address_text
from reference_nodes.network.discovery import Found, Lost, MulticastUnavailable, browse, open_multicast
from reference_nodes.network.interfaces import choose_interfaces, list_interfaces, present_interfaces
from reference_nodes.network.known_addresses import local_addresses_and_interfaces
from reference_nodes.trust import NodeIdentity


def discovery_interfaces(wanted: Sequence[str], identity: NodeIdentity | None = None) -> tuple[str, ...]:
    """Return the interfaces on which a client looks for leaders. Raises InterfaceError.

    These are ``wanted`` (names or addresses) if given. Otherwise they are all physical interfaces, loopback, and those
    passed as ``--interface`` to this machine's node in the cluster of ``identity``.
    """
    if wanted:
        return tuple(item.name for item in choose_interfaces(wanted))
    saved = local_addresses_and_interfaces(identity)[1] if identity is not None else ()
    named = {item.name for item in present_interfaces(saved)} if saved else set()
    return tuple(item.name for item in list_interfaces() if not item.skip or item.loopback or item.name in named)


async def multicast_fault(interfaces: tuple[str, ...]) -> str:
    """Return why multicast DNS sockets cannot be opened on ``interfaces``, or an empty string if they can."""
    try:
        async with open_multicast(choose_interfaces(interfaces)):
            return ""
    except MulticastUnavailable as error:
        return error.text


async def announced_nodes(interfaces: Sequence[str], cluster: bytes, scope: trio.CancelScope) -> list[tuple[str, ...]]:
    """Browse until ``scope`` ends, and return each node's HOST:PORTs. Raises MulticastUnavailable, InterfaceError."""
    found: dict[str, tuple[str, ...]] = {}
    async with open_multicast(choose_interfaces(interfaces)) as multicast, browse(multicast, cluster) as events:
        with scope:
            async for event in events:
                match event:
                    case Found(peer):
                        found[peer.service] = tuple(address_text(host, peer.port) for host in peer.addresses)
                    case Lost(peer):
                        found.pop(peer.service, None)
    return sorted(found.values())
