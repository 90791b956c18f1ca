"""Keep a node's listeners and multicast DNS announcements in sync as addresses change and the machine sleeps.

The interfaces are polled every two seconds. The node listens on each new address and closes listeners on removed ones.
Each interface has its own multicast sockets, which announce only the addresses reachable through it. They are reopened
when the interface's addresses change, and after a system sleep, during which peers drop the announcement.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace

import trio

from dsdproto.effects import DownCause
from dsdproto.errors import NodeError
from reference_nodes.network.discovery import Event, Found, Lost, PeerAddress, announce, browse, open_multicast
from reference_nodes.network.interfaces import Interface, is_loopback
from reference_nodes.network.peers import Peers
from reference_nodes.network.txt import Description
from reference_nodes.polling import next_poll

log = logging.getLogger("dsdp.presence")

LOOK_EVERY = 2.0
"""Seconds between polls of the interfaces."""
LONG_SLEEP_S = 20.0
"""Seconds of system sleep after which peers are assumed to have dropped their links."""
ANY = ("0.0.0.0", "::")


@dataclass(frozen=True, slots=True)
class ListenAddresses:
    """The addresses and interfaces that a node should currently use."""

    hosts: tuple[str, ...]
    """addresses to listen on, best first"""
    interfaces: tuple[Interface, ...]
    """interfaces on which to announce the node and discover others"""
    missing: tuple[str, ...] = ()
    """requested interfaces that are absent or have no address"""

    def announced(self, interface: Interface) -> tuple[str, ...]:
        """Return the addresses to announce on an interface: its own. Loopback is used only as a last resort."""
        if set(self.hosts) & set(ANY):
            return interface.addresses
        own = tuple(host for host in self.hosts if host in interface.addresses)
        if own or any(host in other.addresses for host in self.hosts for other in self.interfaces):
            return own
        # The operator chose an address that is on none of the chosen interfaces. Assume that this is deliberate.
        return tuple(host for host in self.hosts if not is_loopback(host)) or self.hosts


@dataclass(slots=True)
class DiscoveredNodes:
    """Merges the multicast DNS browsers of several interfaces. A node found on two networks has both addresses."""

    tell: Callable[[Event], None]  # receives the merged events
    _by_service: dict[str, dict[str, PeerAddress]] = field(default_factory=dict)

    def take(self, interface: str, event: Event) -> None:
        """Handle an event from the browser on ``interface``."""
        match event:
            case Found(peer):
                found = self._by_service.setdefault(peer.service, {})
                found[interface] = peer
                self.tell(Found(_merged(peer, found)))
            case Lost(peer):
                self._lose(interface, peer.service)

    def forget(self, interface: str) -> None:
        """Drop everything found on ``interface``, whose browser has stopped."""
        for service in [service for service, found in self._by_service.items() if interface in found]:
            self._lose(interface, service)

    def _lose(self, interface: str, service: str) -> None:
        found = self._by_service.get(service, {})
        peer = found.pop(interface, None)
        if peer is None:
            return
        if found:
            self.tell(Found(_merged(next(iter(found.values())), found)))
        else:
            del self._by_service[service]
            self.tell(Lost(peer))


def _merged(peer: PeerAddress, found: dict[str, PeerAddress]) -> PeerAddress:
    addresses = dict.fromkeys(address for each in found.values() for address in each.addresses)
    return replace(peer, addresses=tuple(addresses))


@dataclass(slots=True)
class _Announcer:
    """Multicast sockets on one interface."""

    scope: trio.CancelScope
    addresses: tuple[str, ...]
    """addresses announced on the interface; empty if the node only browses there"""


class Presence:
    """The listeners and announcements of a node.

    :param look: returns the addresses and interfaces that the node should currently use.
    :param description: announced while the node listens; also used to recognize the node's own announcement.
    :param label: the node's human-readable name.
    :param port: the port to open if the node starts without listeners; 0 for any.
    """

    def __init__(
        self, peers: Peers, look: Callable[[], ListenAddresses], description: Description, label: str, port: int = 0
    ) -> None:
        self._requested_port = port
        self.places = ListenAddresses((), ())
        self.port: int | None = None
        self._peers, self._get_addresses, self._description, self._label = peers, look, description, label
        self._listening: dict[str, trio.CancelScope] = {}
        self._announcers: dict[Interface, _Announcer] = {}
        self._discovered = DiscoveredNodes(peers.discovered)
        self._nursery: trio.Nursery
        self._logged: set[str] = set()

    @property
    def hosts(self) -> tuple[str, ...]:
        """The addresses that the node currently listens on, best first."""
        return tuple(host for host in self.places.hosts if host in self._listening)

    @property
    def unavailable(self) -> tuple[str, ...]:
        """The interfaces and addresses that the node should listen on, but cannot."""
        return *self.places.missing, *(host for host in self.places.hosts if host not in self._listening)

    @property
    def announced(self) -> dict[str, tuple[str, ...]]:
        """The announced addresses, by interface name."""
        return {
            interface.name: announcer.addresses
            for interface, announcer in self._announcers.items()
            if announcer.addresses
        }

    def describe(self, description: Description) -> None:
        """Update the description. A new instance is announced at the next poll; discovered nodes are retained."""
        if description.instance != self._description.instance:
            while self._announcers:
                self._announcers.popitem()[1].scope.cancel()
        self._description = description

    async def run(
        self,
        listeners: Sequence[trio.SocketListener],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve ``listeners``, announce the node, and track changes. Reports started once the node is discoverable.

        Raises :class:`~reference_nodes.network.discovery.MulticastUnavailable` if multicast fails on every interface.
        """
        async with trio.open_nursery() as self._nursery:
            for listener in listeners:
                self._serve(listener)
            self.places = self._get_addresses()
            faults = await self._sync_announcers()
            if faults and not self._announcers:
                raise faults[0]
            task_status.started()
            while True:
                wall, monotonic = time.time(), trio.current_time()
                await trio.sleep_until(next_poll(LOOK_EVERY))
                await self._poll(time.time() - wall - (trio.current_time() - monotonic))

    async def _poll(self, slept: float) -> None:
        """Poll the interfaces and apply changes. ``slept`` is the seconds of system sleep since the last poll."""
        if slept > LONG_SLEEP_S:
            log.warning("this machine slept for %.0f s: reconnecting and announcing the node again", slept)
            self._peers.drop_all(f"this machine slept for {slept:.0f} s", DownCause.TIMED_OUT)
            self._stop_announcers(self._announcers)
        errors: list[str] = []
        try:
            places = self._get_addresses()
        except OSError as error:  # for example, out of file descriptors: assume that nothing changed
            places = self.places
            errors.append(f"the addresses of this machine cannot be read: {error}")
        except NodeError as error:
            places = ListenAddresses((), ())
            errors.append(str(error))
        gone, added = set(self.places.hosts) - set(places.hosts), set(places.hosts) - set(self.places.hosts)
        if gone or added:
            changes = [f"{host} is gone" for host in sorted(gone)] + [f"{host} is new" for host in sorted(added)]
            log.warning("addresses of this machine changed: %s", ", ".join(changes))
        self.places = places
        errors += await self._sync_listeners()
        errors += map(str, await self._sync_announcers())
        for text in errors:
            if text not in self._logged:  # once, not every two seconds
                log.warning("%s", text)
        self._logged = set(errors)

    # ------------------------------------------------------------ listening

    def _serve(self, listener: trio.SocketListener) -> None:
        host, self.port = listener.socket.getsockname()[:2]
        scope = self._listening[host] = trio.CancelScope()
        self._peers.own = frozenset((each, self.port) for each in self._listening)

        async def serve() -> None:
            with scope:
                await self._peers.serve(listener)

        self._nursery.start_soon(serve)

    async def _sync_listeners(self) -> list[str]:
        """Open and close listeners to match the current addresses. Return the error messages."""
        faults = []
        for host in set(self._listening) - set(self.places.hosts):
            self._listening.pop(host).cancel()
        for host in self.places.hosts:
            if host not in self._listening:
                port = self.port or self._requested_port
                try:
                    (listener,) = await trio.open_tcp_listeners(port, host=host)
                    self._serve(listener)
                except (OSError, ValueError) as error:
                    faults.append(f"cannot listen on {host} port {port}: {error}")
        return faults

    # ------------------------------------------------------------ announcing

    async def _sync_announcers(self) -> list[NodeError]:
        """Open and close multicast sockets to match the current interfaces. Return the errors."""
        wanted = {
            interface: self.places.announced(interface) if self.port is not None else ()
            for interface in self.places.interfaces
        }
        self._stop_announcers(
            [each for each, announcer in self._announcers.items() if wanted.get(each) != announcer.addresses]
        )
        faults = []
        for interface, addresses in wanted.items():
            if interface not in self._announcers:
                try:
                    await self._nursery.start(self._run_announcer, interface, addresses)
                except NodeError as error:
                    faults.append(error)
        return faults

    def _stop_announcers(self, interfaces: Iterable[Interface]) -> None:
        for interface in list(interfaces):
            self._announcers.pop(interface).scope.cancel()
            self._discovered.forget(interface.name)

    async def _run_announcer(
        self,
        interface: Interface,
        addresses: tuple[str, ...],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Announce and browse on one interface until cancelled. Raises MulticastUnavailable."""
        announcer = _Announcer(trio.CancelScope(), addresses)
        description = self._description
        with announcer.scope:
            async with AsyncExitStack() as stack:
                multicast = await stack.enter_async_context(open_multicast([interface]))
                events = await stack.enter_async_context(browse(multicast, description.cluster, description.instance))
                if addresses and self.port is not None:
                    announcement = announce(multicast, description, self.port, label=self._label, addresses=addresses)
                    await stack.enter_async_context(announcement)
                # Register before any other task runs, so that each event from here on is handled exactly once.
                self._announcers[interface] = announcer
                task_status.started()
                async for event in events:
                    if self._announcers.get(interface) is announcer:
                        self._discovered.take(interface.name, event)
