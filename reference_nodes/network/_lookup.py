"""Follows a name in the DNS whose addresses are nodes, such as that of a headless service in Kubernetes."""

from __future__ import annotations

import socket
from collections.abc import Callable

import trio

LOOK_EVERY = 5.0
"""Seconds."""
PATIENCE = 10.0
"""Seconds that the resolver may take."""
MOST = 256
"""Addresses of one name that are dialed: as many as a node has links."""


async def addresses_of(name: str, port: int) -> list[tuple[str, int]]:
    """By the system's resolver. Raises OSError, also for a name that cannot exist."""
    try:
        with trio.fail_after(PATIENCE):
            found = await trio.socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
    except trio.TooSlowError:
        raise socket.gaierror(socket.EAI_AGAIN, "the resolver does not answer") from None
    except ValueError as fault:
        raise socket.gaierror(socket.EAI_NONAME, "a name cannot look like this") from fault
    return [(host, port) for host in sorted({str(each[4][0]) for each in found})[:MOST]]


async def follow(
    name: str, port: int, found: Callable[[list[tuple[str, int]]], None], failed: Callable[[OSError], None]
) -> None:
    """Tell what each look gives, until cancelled. A resolver that is away says nothing about the addresses."""
    while True:
        try:
            found(await addresses_of(name, port))
        except OSError as fault:
            if fault.errno == socket.EAI_NONAME:
                found([])
            failed(fault)
        await trio.sleep(LOOK_EVERY)
