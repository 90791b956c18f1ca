"""Rank the routes to a peer: a cable before Wi-Fi, Wi-Fi before a VPN, and the faster of two cables (clause PL-15).

A route is as good as its worse end. The routing table gives this machine's end, and the peer reports its own.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import zip_longest
from typing import Any

from dsdproto.registry import MAX_ENDPOINTS, Medium
from dsdproto.wire.messages import U32, Endpoint
from dsdpsystem import _adapters
from reference_nodes.addresses import address_text, peer_address
from reference_nodes.network.interfaces import Interface, is_loopback, list_interfaces

Address = tuple[str, int]

_ORDER = (Medium.LOCAL, Medium.WIRED, Medium.UNKNOWN, Medium.WIRELESS, Medium.TUNNEL)
_ASSUMED_MBPS = 1000
"""Speed of a cable whose driver does not report one."""


@dataclass(frozen=True, slots=True)
class Route:
    """How this machine reaches one address."""

    medium: Medium = Medium.UNKNOWN
    mbps: int = 0
    """speed of the slower end of a wired route in Mbit/s; 0 if unknown"""
    interface: str = ""
    """this machine's interface; empty if unknown"""
    is_limited_by_peer: bool = field(default=False, compare=False)
    """whether ``medium`` is that of the peer's interface"""

    @property
    def cost(self) -> tuple[int, int]:
        """Lower is better."""
        return _ORDER.index(self.medium), -(self.mbps or _ASSUMED_MBPS)

    def document(self) -> dict[str, Any]:
        """Return the ``route`` of a link in the status document."""
        interface = "" if self.is_limited_by_peer else self.interface  # "Wi-Fi (eth0)" would mislead.
        return {"medium": self.medium.name.lower(), "mbps": self.mbps or None, "interface": interface or None}


class RouteTable:
    """Looks up routes. It reads this machine's interfaces at most once, so create one for each decision."""

    def __init__(self) -> None:
        self._interfaces: Sequence[Interface] | None = None

    @property
    def interfaces(self) -> Sequence[Interface]:
        if self._interfaces is None:
            self._interfaces = ()
            with suppress(OSError):  # for example, out of file descriptors
                self._interfaces = list_interfaces()
        return self._interfaces

    def route(self, host: str, endpoints: Iterable[Endpoint] = ()) -> Route:
        """Return the route to a host of a peer that has reported ``endpoints``. Sends nothing, and resolves no name."""
        host = host.strip("[]")
        if host == "localhost" or is_loopback(host) or (source := _source_address(host)) == host:
            return Route(Medium.LOCAL)
        near = self.local_end(source)
        far = next((each for each in endpoints if (peer_address(each.address) or ("",))[0] == host), None)
        if far is None or far.medium not in (Medium.WIRED, Medium.WIRELESS, Medium.TUNNEL):
            return near
        medium = max(near.medium, Medium(far.medium), key=_ORDER.index)
        mbps = min(filter(None, (near.mbps, far.mbps)), default=0) if medium is Medium.WIRED else 0
        return Route(medium, mbps, near.interface, medium is not near.medium)

    def best_first(self, addresses: Iterable[Address], endpoints: Sequence[Endpoint] = ()) -> list[Address]:
        """Sort a peer's addresses by their routes, and drop duplicates. Ties keep their order."""
        unique = list(dict.fromkeys(addresses))
        return unique if len(unique) < 2 else sorted(unique, key=lambda each: self.route(each[0], endpoints).cost)

    def local_end(self, host: str) -> Route:
        """Return what is known of any route that starts at this address of this machine."""
        if is_loopback(host):
            return Route(Medium.LOCAL)
        interface = next((each for each in self.interfaces if host in each.addresses), None) if host else None
        if interface is None:
            return Route()
        if interface.is_tunnel:
            return Route(Medium.TUNNEL, 0, interface.name)
        adapter = _adapters.describe(interface.name, interface.description)
        return Route(Medium[adapter.kind.upper()], min(adapter.mbps, U32), interface.name)


def _source_address(host: str) -> str:
    """Return the address from which this machine would connect to an IP address, or an empty string."""
    with suppress(ValueError, OSError):
        family = socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))  # For UDP this only looks up the route.
            return probe.getsockname()[0]
    return ""


@lru_cache(maxsize=8)  # A node composes its report every second.
def own_endpoints(hosts: tuple[str, ...], port: int) -> tuple[Endpoint, ...]:
    """Return the endpoints of a node that listens on these addresses, best first and loopback last."""
    table = RouteTable()
    ends = {host: table.local_end(host) for host in hosts}
    by_interface: dict[str, list[str]] = {}
    for host in sorted(hosts, key=lambda host: (is_loopback(host), ends[host].cost)):
        if len(address_text(host, port).encode()) <= 64:
            by_interface.setdefault(ends[host].interface, []).append(host)
    # An interface may have many IPv6 addresses, which must not displace the only address of a VPN.
    kept = [host for turn in zip_longest(*by_interface.values()) for host in turn if host][:MAX_ENDPOINTS]
    return tuple(
        Endpoint(address=address_text(host, port), medium=int(ends[host].medium), mbps=ends[host].mbps or None)
        for some in by_interface.values()
        for host in some
        if host in kept
    )


def dialable(addresses: Iterable[str], reporter: str) -> tuple[str, ...]:
    """Return the addresses reported by the peer at ``reporter`` that identify a single machine from here too (PL-7).

    Host names are dropped, so that a peer cannot trigger DNS lookups.
    """
    near = is_loopback(reporter.rpartition(":")[0].strip("[]"))
    found = []
    for host, port in filter(None, (peer_address(each) for each in addresses if len(each) < 64)):
        with suppress(ValueError):
            ip = ipaddress.ip_address(host)
            if not (ip.is_unspecified or ip.is_multicast or "%" in host) and (near or not ip.is_loopback):
                found.append(address_text(host, port))
    return tuple(found)
