"""Reserves local addresses on which the suite listens during cases where the node under test dials."""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager

Address = tuple[str, int]


@contextmanager
def reserve_addresses(count: int) -> Iterator[tuple[Address, ...]]:
    """Yield ``count`` free loopback addresses. On Linux they stay reserved until the block ends.

    On Linux a bound socket reserves its port, yet lets a socket with SO_REUSEADDR listen there. On other systems it
    would block the listener, so it is closed.
    """
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            each.bind(("127.0.0.1", 0))
        found = tuple(each.getsockname() for each in sockets)
        if sys.platform != "linux":
            stack.close()
        yield found
