"""Accept loop for listeners. If the process runs out of file descriptors, connections wait in the listen backlog."""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Awaitable, Callable, Iterable

import trio

log = logging.getLogger("dsdp.accept")

RESOURCE_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)
"""Errors that mean a temporary shortage of file descriptors or memory."""
RETRY_DELAY_S = 0.1
LOG_INTERVAL_S = 60.0
"""Seconds between warnings while a resource shortage lasts."""

Handler = Callable[[trio.SocketStream], Awaitable[object]]


async def accept_all(listeners: Iterable[trio.SocketListener], handler: Handler, nursery: trio.Nursery) -> None:
    """Accept connections until cancelled, then close the listeners.

    :param nursery: runs ``handler`` once per connection. The handler must close the connection.
    """
    async with trio.open_nursery() as accepting:
        for listener in listeners:
            accepting.start_soon(_accept, listener, handler, nursery)


async def _accept(listener: trio.SocketListener, handler: Handler, nursery: trio.Nursery) -> None:
    last_logged = -math.inf
    async with listener:
        while True:
            try:
                stream = await listener.accept()
            except OSError as error:
                if error.errno not in RESOURCE_ERRORS:
                    raise
                if trio.current_time() >= last_logged + LOG_INTERVAL_S:
                    last_logged = trio.current_time()
                    log.warning("cannot accept new connections for now: %s. See `ulimit -n`", error.strerror)
                await trio.sleep(RETRY_DELAY_S)
                continue
            nursery.start_soon(handler, stream)
