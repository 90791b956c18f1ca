"""Parse and format node addresses.

The forms are HOST:PORT, ``dns:NAME:PORT`` (every address that the name resolves to), and ``wss://HOST`` or
``ws://HOST`` (a node behind a WebSocket proxy). In a (host, port) pair the host keeps its prefix, so any code that
dials a pair supports all forms.
"""

from __future__ import annotations

import re

from reference_nodes.errors import ConfigError

HIGHEST_PORT = (1 << 16) - 1
DNS_PREFIX = "dns:"
"""Prefix of a name for which each resolved address is dialed."""
TUNNELS = {"wss://": 443, "ws://": 80}
"""WebSocket URL prefixes and their default ports."""
TUNNEL_PATH = "/dsdp/link"

_URL = re.compile(rf"(wss?://)(\[[0-9a-f:.]+\]|[a-z0-9._-]+)(?::(\d{{1,99}}))?(?:/|{TUNNEL_PATH})?", re.I | re.A)


def split_address(text: str) -> tuple[str, int] | None:
    """Parse HOST:PORT, [IPV6]:PORT or a bare port (the host is then empty) into (host, port). Return None otherwise.

    The port's range is not checked.
    """
    host, colon, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        return None
    if not (port.isascii() and port.isdigit() and len(port) < 100) or (colon and not host):
        return None
    return host, int(port)


def split_peer(text: str) -> tuple[str, int] | None:
    """Parse like :func:`split_address`, but accept the ``dns:`` and WebSocket prefixes and require a host."""
    if url := _URL.fullmatch(text):
        prefix = url[1].lower()
        return prefix + url[2], TUNNELS[prefix] if url[3] is None else int(url[3])
    if text.startswith(DNS_PREFIX) and (found := split_address(text.removeprefix(DNS_PREFIX))) and found[0]:
        return DNS_PREFIX + found[0], found[1]
    found = split_address(text)
    return found if found and found[0] else None


def peer_address(text: str) -> tuple[str, int] | None:
    """Parse like :func:`split_peer`, but return None unless the port is in 1..65535."""
    found = split_peer(text)
    return found if found and 0 < found[1] <= HIGHEST_PORT else None


def peer_fault(text: str) -> str:
    """Return why a peer cannot be dialed at this address, or an empty string."""
    if not split_peer(text):
        return f"{text!r} is not an address; use HOST:PORT, [IPV6]:PORT, dns:NAME:PORT, or wss://HOST without a path"
    return "" if peer_address(text) else f"{text!r}: the port must be in 1..65535"


def split_prefix(host: str) -> tuple[str, str]:
    """Split the host of a (host, port) pair into its prefix (empty if none) and its name or IP address."""
    prefix = next((prefix for prefix in (DNS_PREFIX, *TUNNELS) if host.startswith(prefix)), "")
    return prefix, host.removeprefix(prefix).strip("[]")


def address_text(host: str, port: int | str) -> str:
    """Format an address as HOST:PORT or [IPV6]:PORT, keeping the host's prefix."""
    prefix, name = split_prefix(host)
    return f"{prefix}[{name}]:{port}" if ":" in name else f"{prefix}{name}:{port}"


def into_token(address: str) -> str:
    """Encode an address for a join token, whose hosts cannot contain a colon (clause W-5)."""
    return address.replace("://", "/", 1)


def from_token(address: str) -> str:
    """Decode an address from a join token; the inverse of :func:`into_token`."""
    return re.sub(r"^(wss?)/", r"\1://", address)


def parse_address(text: str) -> tuple[str, int]:
    """(host, port) of a peer: see :mod:`reference_nodes.addresses`. Raises :class:`ConfigError`."""
    if (found := peer_address(text)) is None:
        raise ConfigError(f"{text!r} is not an address.", "Write HOST:PORT, [IPV6]:PORT, dns:NAME:PORT or wss://HOST.")
    return found
