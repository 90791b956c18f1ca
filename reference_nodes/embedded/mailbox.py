"""A queue between threads that can be read from synchronous code, asyncio or Trio."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

import sniffio


class Mailbox[Item]:
    """An unbounded FIFO queue. Any thread may ``put``; only one reader may wait at a time."""

    def __init__(self) -> None:
        self._items: deque[Item] = deque()
        self._changed = threading.Condition()
        self._wake: Callable[[], object] | None = None

    def put(self, item: Item) -> None:
        with self._changed:
            self._items.append(item)
            self._changed.notify()
            wake, self._wake = self._wake, None
        if wake is not None:
            wake()

    def get(self) -> Item:
        """Block the thread until the next item arrives, and return it. Ctrl-C interrupts the wait."""
        with self._changed:
            while not self._items:
                self._changed.wait()
            return self._items.popleft()

    async def aget(self) -> Item:
        """Wait for the next item without blocking the event loop, and return it."""
        while True:
            with self._changed:
                if self._items:
                    return self._items.popleft()
                wait, self._wake = _waiter()
            await wait()


async def in_thread[Item](function: Callable[[], Item]) -> Item:
    """Run ``function`` in a worker thread under asyncio or Trio, and return its result."""
    if sniffio.current_async_library() == "trio":
        import trio

        return await trio.to_thread.run_sync(function)
    import asyncio

    return await asyncio.to_thread(function)


def _waiter() -> tuple[Callable[[], Awaitable[object]], Callable[[], object]]:
    """Return (wait, wake): await ``wait`` in this event loop, and call ``wake`` once from any thread."""
    if sniffio.current_async_library() == "trio":
        import trio

        came = trio.Event()
        return came.wait, partial(_wake_unless_closed, trio.lowlevel.current_trio_token().run_sync_soon, came.set)
    import asyncio

    arrived = asyncio.Event()
    return arrived.wait, partial(_wake_unless_closed, asyncio.get_running_loop().call_soon_threadsafe, arrived.set)


def _wake_unless_closed(soon: Callable[[Callable[[], object]], object], wake: Callable[[], object]) -> None:
    """Schedule ``wake`` in the reader's event loop, unless that loop has already closed."""
    try:
        soon(wake)
    except RuntimeError:
        return
