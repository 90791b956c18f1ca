"""Which network interfaces a node uses: named ones, never "all" (SPEC.md, section "Discovery").

A machine has more interfaces than networks: container bridges, tunnels, virtual machines. A node that
announces itself on those hands peers addresses that lead nowhere. So interfaces are chosen by name or
address, and the default leaves out what is known to be virtual and says why.
"""

from __future__ import annotations

import errno
import ipaddress
import re
import socket
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING

from dsdproto.errors import NodeError
from dsdpsystem import _adapters, _network

if TYPE_CHECKING:
    import ifaddr

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

_TUNNEL = "tunnel: multicast does not pass"
_VIRTUAL = (
    (r"docker|br-[0-9a-f]{12}$|podman|cni|flannel|cali|lxc|lxd", "container bridge"),
    (r"veth", "virtual Ethernet device of a container"),
    (r"virbr|vmnet|vboxnet|vnet|bridge1\d\d", "network of virtual machines"),
    (r"tun|tap|wg|utun|tailscale|zt|ppp|ipsec", _TUNNEL),
    (r"awdl|llw|anpi|ap\d", "Apple peer-to-peer link"),
    # Windows. A switch of Hyper-V that somebody has made may be the one through which the machine has its network.
    (r"vEthernet \((WSL|Default Switch|nat\)|DockerNAT)", "container bridge"),
    (r"VirtualBox Host-Only|VMware Virtual Ethernet", "network of virtual machines"),
    (r"WireGuard|Wintun|TAP-Win|OpenVPN|Tailscale|ZeroTier", _TUNNEL),
    (r"Cisco AnyConnect|PANGP|Fortinet|NordLynx|.*\b(VPN|Tunnel)\b", _TUNNEL),
    (r"Microsoft Wi-Fi Direct|Bluetooth Device", "peer-to-peer link"),
)
_WILDCARDS = {"all", "*", "any", "0.0.0.0", "::"}


class InterfaceError(NodeError):
    """No such interface, or a choice that names none."""

    code = "interface"


@dataclass(frozen=True)
class Interface:
    """One interface with its usable addresses."""

    name: str
    index: int
    ipv4: tuple[str, ...]
    ipv6: tuple[str, ...]
    """link-local ones carry their zone: ``fe80::1%eth0``"""
    skip: str = ""
    """why it is left out by default; empty: it is not"""
    description: str = ""
    """of its driver, on Windows; it names the interface too"""

    @property
    def loopback(self) -> bool:
        return any(_address(text).is_loopback for text in self.addresses)

    @property
    def is_tunnel(self) -> bool:
        return self.skip == _TUNNEL

    @property
    def addresses(self) -> tuple[str, ...]:
        """What to listen on and to announce: IPv4 first, then IPv6 that others can reach without a zone."""
        return self.ipv4 + tuple(text for text in self.ipv6 if "%" not in text)

    @property
    def multicast_address(self) -> str | None:
        """The address that stands for this interface when multicast is sent: the first IPv4 one, else an IPv6
        one.
        """
        return (self.ipv4 + self.ipv6 + (None,))[0]


def list_interfaces(
    adapters: Iterable[ifaddr.Adapter] | None = None, *, is_up: Callable[[str], bool] | None = None
) -> list[Interface]:
    """All interfaces that are up and have an address, in the order of their index, loopback last.

    :param adapters: what :func:`ifaddr.get_adapters` returns, for tests.
    :param is_up: whether the interface of that name is up; by default asked of the operating system.
    """
    if adapters is None:
        from ifaddr import get_adapters  # comes with zeroconf, which a node whose peers are named does without

        adapters = list(get_adapters())
        for adapter in adapters:
            adapter.ips = [item for item in adapter.ips if item.is_IPv4 or not _is_tentative(item.ip[0])]
    is_up = is_up or _network.is_up
    found = []
    for adapter in adapters:
        if not adapter.ips:
            continue
        name, description = _network.adapter_names(adapter)
        zone = _network.zone(adapter)
        ipv4 = tuple(sorted((str(item.ip) for item in adapter.ips if item.is_IPv4), key=_preference))
        ipv6 = tuple(_with_zone(item.ip, zone) for item in adapter.ips if isinstance(item.ip, tuple))
        interface = Interface(name, adapter.index or 0, ipv4, ipv6, description=description)
        found.append(replace(interface, skip=_reason_to_skip(interface, is_up(name))))
    return sorted(found, key=lambda item: (item.loopback, item.index, item.name))


def choose_interfaces(wanted: Sequence[str] = (), available: Sequence[Interface] | None = None) -> list[Interface]:
    """The interfaces that ``wanted`` names, by interface name or by address; without names, the sensible
    default.

    The default is every interface without a reason to skip it, or loopback if there is none. Naming an
    interface overrides its reason; naming an address takes only that address of it. Raises
    :class:`InterfaceError` for names that do not exist, and for "all" in any spelling.
    """
    available = list_interfaces() if available is None else available
    if not wanted:
        usual = [item for item in available if not item.skip]
        chosen = usual or [item for item in available if item.loopback]
        if not chosen:
            raise InterfaceError(f"no usable network interface. {_overview(available)}", "Name one with --interface.")
        return chosen
    chosen = [_find(text, available) for text in wanted]
    return list(dict.fromkeys(chosen))


def listen_addresses(interfaces: Iterable[Interface]) -> tuple[str, ...]:
    """Return every address of the interfaces, best first. One is enough for loopback."""
    hosts = (host for item in interfaces for host in (item.addresses[:1] if item.loopback else item.addresses))
    return tuple(sorted(dict.fromkeys(hosts), key=_preference))


def _preference(host: str) -> tuple[bool, int]:
    return _address(host).is_link_local, _address(host).version


def _is_tentative(host: str) -> bool:
    """Return whether an IPv6 address cannot be bound, because duplicate address detection is running or has failed."""
    try:
        if not _address(host).is_link_local:
            with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
                probe.bind((host, 0))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False


def is_loopback(host: str) -> bool:
    """Whether an address reaches this machine alone; a name does not tell."""
    try:
        return _address(host).is_loopback
    except ValueError:
        return False


def present_interfaces(wanted: Sequence[str] = (), available: Sequence[Interface] | None = None) -> list[Interface]:
    """The same for a node that runs: those of them that are there now."""
    available = list_interfaces() if available is None else available
    try:
        return choose_interfaces(wanted, available)
    except InterfaceError:
        return [item for text in wanted for item in _if_present(text, available)]


def _if_present(text: str, available: Sequence[Interface]) -> list[Interface]:
    try:
        return [_find(text, available)]
    except InterfaceError:
        return []


def comes_late(name: str) -> bool:
    """Whether there is an interface of this name that has no address yet."""
    known = {known for _, known in socket.if_nameindex()} if hasattr(socket, "if_nameindex") else set()
    return name in known and all(item.name != name for item in list_interfaces())


def _find(text: str, available: Sequence[Interface]) -> Interface:
    if text.lower() in _WILDCARDS:
        raise InterfaceError(
            f"{text!r} means every interface, but a node uses only interfaces that are specified explicitly.",
            f"Specify one by its name or address. {_overview(available)}",
        )
    for item in available:
        if text in (item.name, item.description or item.name):
            return item
        if text in item.ipv4:
            return Interface(item.name, item.index, (text,), (), item.skip)
        if text in item.ipv6:
            return Interface(item.name, item.index, (), (text,), item.skip)
    try:
        if ipaddress.ip_address(text).is_loopback:
            # The whole of 127.0.0.0/8 is this machine, though the system lists 127.0.0.1 alone.
            index = next((item.index for item in available if item.loopback), 0)
            return Interface(text, index, (text,), (), "loopback")
    except ValueError:
        pass  # not an address: said below
    raise InterfaceError(f"no interface has the name or address {text!r}.", _overview(available))


def _overview(available: Sequence[Interface]) -> str:
    if not available:
        return "No interface is up and has an address."
    return "Available interfaces: " + "; ".join(
        f"{item.name} ({', '.join(item.addresses or item.ipv6)}{', skipped: ' + item.skip if item.skip else ''})"
        for item in sorted(available, key=lambda item: bool(item.skip))
    )


def _reason_to_skip(interface: Interface, up: bool) -> str:
    if interface.loopback:
        return "loopback: reaches only this machine"
    for pattern, reason in _VIRTUAL:
        if re.match(pattern, interface.name) or re.match(pattern, interface.description):
            return reason
    if _adapters.is_tunnel(interface.name):
        return _TUNNEL
    if not up:
        return "down, or without a cable or network"
    if not interface.addresses:
        return "only link-local IPv6 addresses, which peers cannot use without a zone"
    return ""


def _with_zone(ip: tuple[str, int, int], zone: str) -> str:
    return f"{ip[0]}%{zone}" if _address(ip[0]).is_link_local else ip[0]


@lru_cache(maxsize=256)  # A node polls the same addresses for as long as it runs.
def _address(text: str) -> IPAddress:
    return ipaddress.ip_address(text.partition("%")[0])
