"""Poll a DNS name that resolves to nodes, such as a headless service in Kubernetes."""

from __future__ import annotations

import socket
from collections.abc import Callable

import trio

LOOKUP_INTERVAL_S = 5.0
"""Seconds between lookups."""
RESOLVE_TIMEOUT_S = 10.0
"""Seconds to wait for the resolver."""
MAX_ADDRESSES = 256
"""Maximum addresses to dial per name. Equal to a node's link limit."""


async def addresses_of(name: str, port: int) -> list[tuple[str, int]]:
    """Resolve ``name`` with the system resolver. Raises OSError, also for a malformed name."""
    try:
        with trio.fail_after(RESOLVE_TIMEOUT_S):
            found = await trio.socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    except trio.TooSlowError:
        raise socket.gaierror(socket.EAI_AGAIN, "the DNS lookup timed out") from None
    except ValueError as fault:
        raise socket.gaierror(socket.EAI_NONAME, "malformed host name") from fault
    return [(host, port) for host in sorted({str(each[4][0]) for each in found})[:MAX_ADDRESSES]]


async def follow(
    name: str, port: int, found: Callable[[list[tuple[str, int]]], None], failed: Callable[[OSError], None]
) -> None:
    """Report each lookup's result until cancelled. A resolver outage does not clear the addresses."""
    while True:
        try:
            found(await addresses_of(name, port))
        except OSError as fault:
            if fault.errno == socket.EAI_NONAME:
                found([])
            failed(fault)
        await trio.sleep(LOOKUP_INTERVAL_S)
