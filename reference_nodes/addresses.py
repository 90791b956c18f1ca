"""Where a node is, as people write it: HOST:PORT, ``dns:NAME:PORT`` for each address of a name, and ``wss://HOST`` or
``ws://HOST`` for one behind a proxy that passes WebSockets.

In a pair (host, port) the host keeps its prefix, so that whatever dials a pair takes all of them.
"""

from __future__ import annotations

import re

HIGHEST_PORT = (1 << 16) - 1
EACH = "dns:"
TUNNELS = {"wss://": 443, "ws://": 80}
"""With the port that each has where none is written."""
TUNNEL_PATH = "/dsdp/link"

_URL = re.compile(rf"(wss?://)(\[[0-9a-f:.]+\]|[a-z0-9._-]+)(?::(\d{{1,99}}))?(?:/|{TUNNEL_PATH})?", re.I | re.A)


def split_address(text: str) -> tuple[str, int] | None:
    """(host, port) of HOST:PORT, [IPV6]:PORT, or of a port alone, whose host is empty; None: it is none of them.

    The port may be out of range.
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
    """As :func:`split_address`, with the prefixes, and never without a host."""
    if url := _URL.fullmatch(text):
        way = url[1].lower()
        return way + url[2], TUNNELS[way] if url[3] is None else int(url[3])
    if text.startswith(EACH) and (found := split_address(text.removeprefix(EACH))) and found[0]:
        return EACH + found[0], found[1]
    found = split_address(text)
    return found if found and found[0] else None


def peer_address(text: str) -> tuple[str, int] | None:
    """As :func:`split_peer`, of a place that can be dialed."""
    found = split_peer(text)
    return found if found and 0 < found[1] <= HIGHEST_PORT else None


def peer_fault(text: str) -> str:
    """Return why a peer cannot be dialed at this address, or an empty string."""
    if not split_peer(text):
        return f"{text!r} is no address; write HOST:PORT or [IPV6]:PORT, dns:NAME:PORT, or wss://HOST without a path"
    return "" if peer_address(text) else f"{text!r}: the port must be in 1..65535"


def split_way(host: str) -> tuple[str, str]:
    """(prefix or nothing, name or address) of the host of a pair."""
    way = next((way for way in (EACH, *TUNNELS) if host.startswith(way)), "")
    return way, host.removeprefix(way).strip("[]")


def address_text(host: str, port: int | str) -> str:
    """HOST:PORT, or [IPV6]:PORT, behind the prefix that the host has."""
    way, name = split_way(host)
    return f"{way}[{name}]:{port}" if ":" in name else f"{way}{name}:{port}"


def into_token(address: str) -> str:
    """As a join token holds it, whose hosts have no colon (clause W-5)."""
    return address.replace("://", "/", 1)


def from_token(address: str) -> str:
    """The other way round."""
    return re.sub(r"^(wss?)/", r"\1://", address)
