"""Where a node can be found, kept in line with the machine: addresses change, interfaces come late, machines sleep.

Every two seconds the machine's interfaces are looked at. An address that is new is listened at, one that is gone is
let go. Each interface has multicast sockets of its own, which announce only the addresses that are reached through it;
they are opened anew when its addresses have changed, and after a sleep, in which others have forgotten what was said.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field, replace

import trio

from reference_nodes.errors import NodeError
from reference_nodes.network.discovery import Event, Found, Lost, PeerAddress, announce, browse, open_multicast
from reference_nodes.network.interfaces import Interface, is_loopback
from reference_nodes.network.peers import Peers
from reference_nodes.network.txt import Description

log = logging.getLogger("dsdp.presence")

LOOK_EVERY = 2.0
"""Seconds."""
ASLEEP = 20.0
"""Seconds that the machine's clock went on while the program stood still: by then peers have given their links up."""
ANY = ("0.0.0.0", "::")


@dataclass(frozen=True, slots=True)
class Places:
    """What a node wants to use now."""

    hosts: tuple[str, ...]
    """addresses to listen at, best first"""
    interfaces: tuple[Interface, ...]
    """to announce it on, and to look for others"""

    def announced(self, interface: Interface) -> tuple[str, ...]:
        """Addresses to announce on an interface: its own. Loopback ones only where there are no others."""
        if set(self.hosts) & set(ANY):
            return interface.addresses
        own = tuple(host for host in self.hosts if host in interface.addresses)
        if own or any(host in other.addresses for host in self.hosts for other in self.interfaces):
            return own
        # The operator named an address here and an interface there, and will know why.
        return tuple(host for host in self.hosts if not is_loopback(host)) or self.hosts


@dataclass(slots=True)
class Heard:
    """What the browsers of several interfaces say, as one: a node that is found on two links has two addresses."""

    tell: Callable[[Event], None]
    _by_service: dict[str, dict[str, PeerAddress]] = field(default_factory=dict)

    def take(self, interface: str, event: Event) -> None:
        """What one browser said."""
        match event:
            case Found(peer):
                found = self._by_service.setdefault(peer.service, {})
                found[interface] = peer
                self.tell(Found(_merged(peer, found)))
            case Lost(peer):
                self._lose(interface, peer.service)

    def forget(self, interface: str) -> None:
        """Its browser has ended."""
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
class _Voice:
    """Multicast sockets on one interface."""

    scope: trio.CancelScope
    addresses: tuple[str, ...]
    """that are announced there; none: it only listens"""


class Presence:
    """The listeners and announcements of a node.

    :param look: gives what the node wants to use, at each moment.
    :param description: what it announces while it listens, and by which it knows its own announcement.
    :param label: by which people know it.
    """

    def __init__(self, peers: Peers, look: Callable[[], Places], description: Description, label: str) -> None:
        self.places = Places((), ())
        self.port: int | None = None
        self._peers, self._look, self._description, self._label = peers, look, description, label
        self._listening: dict[str, trio.CancelScope] = {}
        self._voices: dict[Interface, _Voice] = {}
        self._heard = Heard(peers.discovered)
        self._nursery: trio.Nursery
        self._said: set[str] = set()

    @property
    def hosts(self) -> tuple[str, ...]:
        """Addresses that it listens at now, best first."""
        return tuple(host for host in self.places.hosts if host in self._listening)

    @property
    def announced(self) -> dict[str, tuple[str, ...]]:
        """By interface, the addresses that are announced there."""
        return {interface.name: voice.addresses for interface, voice in self._voices.items() if voice.addresses}

    def describe(self, description: Description) -> None:
        """The node is a new instance: it is announced as that after the next look. What was heard stays known."""
        if description.instance != self._description.instance:
            while self._voices:
                self._voices.popitem()[1].scope.cancel()
        self._description = description

    async def run(
        self,
        listeners: Sequence[trio.SocketListener],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve ``listeners``, announce the node, and follow what changes. Started once it can be found.

        Raises :class:`~reference_nodes.network.discovery.MulticastUnavailable` where no interface takes part.
        """
        async with trio.open_nursery() as self._nursery:
            for listener in listeners:
                self._serve(listener)
            self.places = self._look()
            faults = await self._speak()
            if faults and not self._voices:
                raise faults[0]
            task_status.started()
            while True:
                wall, inner = time.time(), trio.current_time()
                await trio.sleep(LOOK_EVERY)
                await self._follow(time.time() - wall - (trio.current_time() - inner))

    async def _follow(self, slept: float) -> None:
        """Look once more, ``slept`` seconds of the machine's sleep later."""
        if slept > ASLEEP:
            log.warning("this machine slept for %.0f s: links and announcements are made anew", slept)
            self._peers.drop_all(f"this machine slept for {slept:.0f} s")
            self._hush(self._voices)
        said: list[str] = []
        try:
            places = self._look()
        except OSError as error:  # no descriptor left, say: nothing is known to have changed
            places = self.places
            said.append(f"the addresses of this machine cannot be read: {error}")
        except NodeError as error:
            places = Places((), ())
            said.append(str(error))
        gone, come = set(self.places.hosts) - set(places.hosts), set(places.hosts) - set(self.places.hosts)
        if gone or come:
            changes = [f"{host} is gone" for host in sorted(gone)] + [f"{host} is new" for host in sorted(come)]
            log.warning("addresses of this machine changed: %s", ", ".join(changes))
        self.places = places
        said += await self._listen()
        said += map(str, await self._speak())
        for text in said:
            if text not in self._said:  # once, not every two seconds
                log.warning("%s", text)
        self._said = set(said)

    # ------------------------------------------------------------ listening

    def _serve(self, listener: trio.SocketListener) -> None:
        host, self.port = listener.socket.getsockname()[:2]
        scope = self._listening[host] = trio.CancelScope()
        self._peers.own = frozenset((each, self.port) for each in self._listening)

        async def serve() -> None:
            with scope:
                await self._peers.serve(listener)

        self._nursery.start_soon(serve)

    async def _listen(self) -> list[str]:
        """Listen at the addresses that there are now; what went wrong."""
        faults = []
        for host in set(self._listening) - set(self.places.hosts):
            self._listening.pop(host).cancel()
        for host in self.places.hosts:
            if host not in self._listening:
                try:
                    (listener,) = await trio.open_tcp_listeners(self.port or 0, host=host)
                    self._serve(listener)
                except (OSError, ValueError) as error:
                    faults.append(f"cannot listen on {host} port {self.port}: {error}")
        return faults

    # ------------------------------------------------------------ announcing

    async def _speak(self) -> list[NodeError]:
        """Be present on the interfaces that there are now; what went wrong."""
        wanted = {
            interface: self.places.announced(interface) if self.port is not None else ()
            for interface in self.places.interfaces
        }
        self._hush([each for each, voice in self._voices.items() if wanted.get(each) != voice.addresses])
        faults = []
        for interface, addresses in wanted.items():
            if interface not in self._voices:
                try:
                    await self._nursery.start(self._present, interface, addresses)
                except NodeError as error:
                    faults.append(error)
        return faults

    def _hush(self, interfaces: Iterable[Interface]) -> None:
        for interface in list(interfaces):
            self._voices.pop(interface).scope.cancel()
            self._heard.forget(interface.name)

    async def _present(
        self,
        interface: Interface,
        addresses: tuple[str, ...],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Announce and look around on one interface until cancelled. Raises MulticastUnavailable."""
        voice = _Voice(trio.CancelScope(), addresses)
        what = self._description
        with voice.scope:
            async with AsyncExitStack() as stack:
                multicast = await stack.enter_async_context(open_multicast([interface]))
                events = await stack.enter_async_context(browse(multicast, what.cluster, what.instance))
                if addresses and self.port is not None:
                    speaking = announce(multicast, what, self.port, label=self._label, addresses=addresses)
                    await stack.enter_async_context(speaking)
                # Before anybody else runs: what is heard from here on counts, and is heard once only.
                self._voices[interface] = voice
                task_status.started()
                async for event in events:
                    if self._voices.get(interface) is voice:
                        self._heard.take(interface.name, event)
