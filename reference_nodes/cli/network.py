"""Where a command listens and looks for peers, and whether multicast DNS works there."""

from __future__ import annotations

import argparse
import os

import trio

from dsdproto.registry import Role
from reference_nodes.cli.options import client_name, home_of
from reference_nodes.config import asking_config
from reference_nodes.control.cache_consent import with_owner_caching
from reference_nodes.errors import UsageError
from reference_nodes.network.discovery import Found, MulticastUnavailable, announce, browse, open_multicast
from reference_nodes.network.interfaces import choose_interfaces, comes_late, listen_addresses, present_interfaces
from reference_nodes.network.txt import Description
from reference_nodes.node import NodeConfig
from reference_nodes.trust import NodeIdentity, load_identity

LOOPBACK = "127.0.0.1"
PROBE_SECONDS = 5.0


def serving_places(args: argparse.Namespace) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """(addresses to listen on, best first; interfaces to announce on) from ``--host`` and ``--interface``.

    Without them: the interfaces that lead to other machines, and loopback for this one. Nothing is ever bound or
    announced on "all" interfaces. An interface without an address yet has no place in the first. Raises InterfaceError,
    :class:`UsageError`.
    """
    wanted = tuple(args.interface)
    if args.host is not None:
        if wanted:
            choose_interfaces(wanted)  # refuses what there is not
        return (args.host,), wanted or (args.host,)
    # An interface that the node has run with is not a typing error. A VPN or an adapter may appear later.
    absent = [name for name in getattr(args, "known_interfaces", ()) if not present_interfaces([name])]
    here = tuple(name for name in wanted if name not in absent and not comes_late(name))
    chosen = choose_interfaces(here) if here or not wanted else []
    for item in chosen:
        if not item.addresses:
            raise UsageError(f"interface {item.name} has no address to listen on; name one with --host")
    hosts = listen_addresses(chosen)
    if wanted:
        return hosts, wanted
    return tuple(dict.fromkeys((*hosts, LOOPBACK))), tuple(LOOPBACK if item.loopback else item.name for item in chosen)


async def loopback_fault(seconds: float = PROBE_SECONDS) -> str:
    """Empty if an announcement on the loopback interface is really seen by a listener there, else why not."""
    me = Description(os.urandom(32), os.urandom(8), os.urandom(16), (int(Role.LEADER),))
    try:
        interfaces = choose_interfaces([LOOPBACK])
        async with (
            open_multicast(interfaces) as speaking,
            open_multicast(interfaces) as listening,
            browse(listening, me.cluster) as events,
            announce(speaking, me, 1, label="probe"),
        ):
            with trio.move_on_after(seconds):
                async for event in events:
                    if isinstance(event, Found):
                        return ""
    except MulticastUnavailable as error:
        return error.text
    return f"an announcement on {LOOPBACK} was not received within {seconds:g} s"


async def client_config(args: argparse.Namespace, identity: NodeIdentity | None = None) -> tuple[NodeConfig, str]:
    """A node that only asks: it does not listen. With it, why it goes without multicast DNS, or nothing.

    Raises the errors of :func:`reference_nodes.trust.load_identity`.
    """
    identity = identity or load_identity(home_of(args), client_name(args))
    config, fault = await asking_config(identity, args.peer, args.interface, not args.no_mdns)
    return with_owner_caching(config), fault
