"""Where a command listens and looks for peers, and whether multicast DNS works there."""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence

import trio

from dsdproto.registry import Role
from reference_nodes.cli.options import UsageError, client_name, home_of
from reference_nodes.network._known import known_here
from reference_nodes.network.discovery import Found, MulticastUnavailable, announce, browse, open_multicast
from reference_nodes.network.interfaces import choose_interfaces, comes_late, list_interfaces, present_interfaces
from reference_nodes.network.txt import Description
from reference_nodes.node import NodeConfig
from reference_nodes.trust import NodeIdentity, load_identity

LOOPBACK = "127.0.0.1"
PROBE_SECONDS = 5.0


def serving_place(args: argparse.Namespace) -> tuple[str, tuple[str, ...]]:
    """(best address to listen on, interfaces to announce on): see :func:`serving_places`."""
    hosts, interfaces = serving_places(args)
    return hosts[0], interfaces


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
    here = tuple(name for name in wanted if not comes_late(name))
    chosen = choose_interfaces(here) if here or not wanted else []
    for item in chosen:
        if not item.addresses:
            raise UsageError(f"interface {item.name} has no address to listen on; name one with --host")
    hosts = tuple(item.addresses[0] for item in chosen)
    if wanted:
        return hosts, wanted
    return tuple(dict.fromkeys((*hosts, LOOPBACK))), tuple(LOOPBACK if item.loopback else item.name for item in chosen)


def looking_places(args: argparse.Namespace, identity: NodeIdentity | None = None) -> tuple[str, ...]:
    """Interfaces that a client looks for leaders on: those named, or all real ones, loopback, and those that were named
    to this machine's node in the cluster of ``identity``.
    """
    return asking_places(args.interface, identity)


def asking_places(wanted: Sequence[str], identity: NodeIdentity | None = None) -> tuple[str, ...]:
    """The same, from names or addresses. Raises InterfaceError."""
    if wanted:
        return tuple(item.name for item in choose_interfaces(wanted))
    kept = known_here(identity)[1] if identity is not None else ()
    named = {item.name for item in present_interfaces(kept)} if kept else set()
    return tuple(item.name for item in list_interfaces() if not item.skip or item.loopback or item.name in named)


async def multicast_fault(interfaces: tuple[str, ...]) -> str:
    """Empty if multicast DNS sockets can be opened on ``interfaces``, else why not."""
    try:
        async with open_multicast(choose_interfaces(interfaces)):
            return ""
    except MulticastUnavailable as error:
        return error.text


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
    return f"an announcement on {LOOPBACK} was not heard within {seconds:g} s"


async def client_config(args: argparse.Namespace, identity: NodeIdentity | None = None) -> tuple[NodeConfig, str]:
    """A node that only asks: it does not listen. With it, why it goes without multicast DNS, or nothing.

    Raises the errors of :func:`reference_nodes.trust.load_identity`.
    """
    identity = identity or load_identity(home_of(args), client_name(args))
    return await asking_config(identity, args.peer, args.interface, not args.no_mdns)


async def asking_config(
    identity: NodeIdentity, peers: Sequence[str], wanted: Sequence[str], mdns: bool
) -> tuple[NodeConfig, str]:
    """As :func:`client_config`, from plain values; ``wanted``: interfaces to look on."""
    interfaces: tuple[str, ...] | None = None
    fault = ""
    # An address that was given by hand is enough; looking around besides would only take time.
    if mdns and not peers:
        interfaces = asking_places(wanted, identity)
        fault = await multicast_fault(interfaces)
    config = NodeConfig(
        roles=(Role.CLIENT,),
        identity=identity,
        name=identity.name,
        host=None,
        peers=tuple(peers),
        known=() if peers else known_here(identity)[0],
        interfaces=None if fault else interfaces,
    )
    return config, fault
