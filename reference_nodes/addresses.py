"""HOST:PORT, as people write it."""

from __future__ import annotations

HIGHEST_PORT = (1 << 16) - 1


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


def peer_address(text: str) -> tuple[str, int] | None:
    """As :func:`split_address`, of a place that can be dialed."""
    found = split_address(text)
    return found if found and found[0] and 0 < found[1] <= HIGHEST_PORT else None


def address_text(host: str, port: int | str) -> str:
    """HOST:PORT, or [IPV6]:PORT."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
