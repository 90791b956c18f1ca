"""Portable helpers for network adapters and sockets, and hints about firewalls and local network permissions."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import ifaddr

REQUIRED_PORTS = "UDP port 5353 in and out, and the node's TCP port in"


def adapter_names(adapter: ifaddr.Adapter) -> tuple[str, str]:
    """Return an adapter's name ("eth0", "Wi-Fi") and driver description (Windows only). It must have an address."""
    if sys.platform == "win32":
        return adapter.ips[0].nice_name, adapter.nice_name
    return adapter.name, ""


def zone(adapter: ifaddr.Adapter) -> str:
    """Return the zone id that follows `%` in the adapter's link-local IPv6 addresses."""
    return str(adapter.index) if sys.platform == "win32" else adapter.name


def is_up(name: str) -> bool:
    """Return whether an adapter is connected. Return True if its state is unknown.

    The state is always unknown on macOS, but macOS removes the addresses of an adapter that is down.
    """
    if sys.platform == "win32":
        import psutil

        state = psutil.net_if_stats().get(name)
        return state is None or state.isup
    try:
        operstate = (Path("/sys/class/net") / name / "operstate").read_text("ascii").strip()
    except OSError:
        return True
    return operstate not in ("down", "lowerlayerdown", "notpresent", "dormant")


def receive_only_on(sock: socket.socket, index: int) -> None:
    """Restrict a wildcard socket to one interface. Raises OSError; before Linux 5.7, this needs root.

    Linux otherwise delivers a multicast group's packets from every interface on which any program has joined it.
    """
    if sys.platform == "linux" and sock.getsockname()[0] in ("0.0.0.0", "::"):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, os.fsencode(socket.if_indextoname(index)))


def write_socket(number: int, data: bytes) -> int:
    """Write to a socket by its descriptor or handle, and return the number of bytes written. Raises OSError."""
    if sys.platform != "win32":
        return os.write(number, data)
    sock = socket.socket(fileno=number)  # On Windows, a socket handle is not a file descriptor.
    try:
        return sock.send(data)
    finally:
        sock.detach()


def permission_hint() -> str:
    """Return instructions, with a leading space, for granting local network access. Empty except on macOS."""
    if sys.platform != "darwin":
        return ""
    return (
        " Since macOS 15, programs need permission to use the local network. Grant it to the app that started dsdp in "
        "System Settings, Privacy & Security, Local Network. Apple's Terminal and ssh do not need it."
    )


def firewall_hint(root: Path = Path("/")) -> str:
    """Return instructions for configuring this machine's firewall, specific to the firewall if one is detected."""
    if sys.platform == "darwin":
        return (
            f"Firewall: System Settings, Network, Firewall: allow incoming connections for Python ({REQUIRED_PORTS})."
        )
    if sys.platform == "win32":
        return f"Firewall: make this network a private one, and allow Python on private networks ({REQUIRED_PORTS})."
    try:
        enabled = b"ENABLED=yes" in (root / "etc/ufw/ufw.conf").read_bytes()
    except OSError:
        enabled = False
    if enabled:
        return f"Firewall: ufw is on; it must let through {REQUIRED_PORTS} (ufw allow 5353/udp; ufw allow PORT/tcp)."
    if (root / "run/firewalld").exists():
        how = "firewall-cmd --add-service=mdns --add-port=PORT/tcp"
        return f"Firewall: firewalld is on; it must let through {REQUIRED_PORTS} ({how})."
    return f"Firewall, on both machines: it must let through {REQUIRED_PORTS}."
