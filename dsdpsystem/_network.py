"""Network adapters, and what stands between a process and its local network."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import ifaddr

NEEDED = "UDP port 5353 in and out, and the node's TCP port in"


def adapter_names(adapter: ifaddr.Adapter) -> tuple[str, str]:
    """Of one with an address: its name ("eth0", "Wi-Fi"), and its driver's description, which only Windows has."""
    if sys.platform == "win32":
        return adapter.ips[0].nice_name, adapter.nice_name
    return adapter.name, ""


def zone(adapter: ifaddr.Adapter) -> str:
    """What stands behind the `%` of its link-local IPv6 addresses."""
    return str(adapter.index) if sys.platform == "win32" else adapter.name


def is_up(name: str) -> bool:
    """Whether an adapter has a cable or a network. One that the system tells nothing of has.

    So it is on macOS, which takes the addresses from an adapter that is down.
    """
    if sys.platform == "win32":
        import psutil

        state = psutil.net_if_stats().get(name)
        return state is None or state.isup
    try:
        said = (Path("/sys/class/net") / name / "operstate").read_text("ascii").strip()
    except OSError:
        return True
    return said not in ("down", "lowerlayerdown", "notpresent", "dormant")


def write_socket(number: int, data: bytes) -> int:
    """To a socket by its number, as much as goes at once. Raises OSError."""
    if sys.platform != "win32":
        return os.write(number, data)
    again = socket.socket(fileno=number)  # There a socket's number is no file descriptor.
    try:
        return again.send(data)
    finally:
        again.detach()


def permission_hint() -> str:
    """Where a program needs a permission for the local network: how it is given, after a space. Else empty."""
    if sys.platform != "darwin":
        return ""
    return (
        " Since macOS 15 a program needs a permission for the local network: System Settings, Privacy & Security, "
        "Local Network, for the application that has started it. Apple's Terminal and ssh need none."
    )


def firewall_hint(root: Path = Path("/")) -> str:
    """What to tell the firewall of this machine, as far as one can be recognised."""
    if sys.platform == "darwin":
        return f"Firewall: System Settings, Network, Firewall: allow incoming connections for Python ({NEEDED})."
    if sys.platform == "win32":
        return f"Firewall: make this network a private one, and allow Python on private networks ({NEEDED})."
    try:
        enabled = b"ENABLED=yes" in (root / "etc/ufw/ufw.conf").read_bytes()
    except OSError:
        enabled = False
    if enabled:
        return f"Firewall: ufw is on; it must let through {NEEDED} (ufw allow 5353/udp; ufw allow PORT/tcp)."
    if (root / "run/firewalld").exists():
        how = "firewall-cmd --add-service=mdns --add-port=PORT/tcp"
        return f"Firewall: firewalld is on; it must let through {NEEDED} ({how})."
    return f"Firewall, on both machines: it must let through {NEEDED}."
