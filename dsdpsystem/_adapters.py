"""Find out whether a network adapter is wired, wireless or a tunnel, and how fast it is."""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Literal, NamedTuple

from dsdpsystem._gpus import _output_lines

SYSFS = Path("/sys/class/net")
THUNDERBOLT_MBPS = 10_000
"""Assumed if the driver reports no speed. It is the rate of the first generation."""
_WIRELESS = re.compile(r"^(wl|ww)|wi-?fi|wireless|wlan|802\.11|airport|cellular|iphone|bluetooth", re.I)
_WIRED = re.compile(r"^(en[opsx]|eth|em\d|ib|usb|bond|br)|ethernet|thunderbolt|usb4|\blan\b", re.I)
_TUNNEL_TYPES = frozenset({512, 768, 769, 776, 778, 823, 65534})
"""From linux/if_arp.h: PPP, IP in IPv4 and IPv6, SIT, GRE over both, and no link layer, as in WireGuard."""
_TUNNEL_DEVICE = re.compile(r"^DEVTYPE=(vxlan|geneve|l2tpeth)$", re.M)


class Adapter(NamedTuple):
    """The physical side of a network interface."""

    kind: Literal["wired", "wireless", "unknown"]
    mbps: int = 0
    """negotiated speed of a wired adapter in Mbit/s; 0 if unknown"""


def describe(name: str, description: str = "") -> Adapter:
    """Return the adapter with this interface name. ``description`` is its driver's, on Windows."""
    if sys.platform == "darwin":
        description = _hardware_port(name)
    label = f"{name} {description}"
    if _WIRELESS.search(label) or (SYSFS / name / "phy80211").exists():
        return Adapter("wireless")
    mbps = _speed_mbps(name) or (THUNDERBOLT_MBPS if "thunderbolt" in label.lower() else 0)
    return Adapter("wired", mbps) if mbps or _WIRED.search(label) else Adapter("unknown")


def is_tunnel(name: str) -> bool:
    """Return whether Linux reports an interface as a tunnel, whatever its name. Other systems give False."""
    with suppress(OSError, ValueError):
        folder = SYSFS / name
        if (folder / "device").exists():  # Cellular modems also have no link layer.
            return False
        if (folder / "tun_flags").exists() or int((folder / "type").read_text("ascii")) in _TUNNEL_TYPES:
            return True
        return _TUNNEL_DEVICE.search((folder / "uevent").read_text("ascii")) is not None
    return False


def _speed_mbps(name: str) -> int:
    with suppress(OSError, KeyError, ValueError):
        if sys.platform == "linux":
            return max(0, int((SYSFS / name / "speed").read_text("ascii")))  # -1 if unknown
        import psutil

        return psutil.net_if_stats()[name].speed
    return 0


@lru_cache(maxsize=64)
def _hardware_port(name: str) -> str:
    """Return what macOS calls an interface, such as "Wi-Fi" for en0. Its name does not tell."""
    listing = "\n".join(_output_lines("/usr/sbin/networksetup", "-listallhardwareports"))
    found = re.search(rf"^Hardware Port: (.+)\nDevice: {re.escape(name)}$", listing, re.M)
    return found[1] if found else ""
