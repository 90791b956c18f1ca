"""Lets a worker thread act for Trio's event loop while that sleeps, which saves two thread switches."""

from __future__ import annotations

import threading
from collections.abc import Callable

import trio

Continuation = Callable[[], None]


class IdleLock(trio.abc.Instrument):
    """A lock that the event loop releases only while it sleeps with no task ready to run.

    Outside of a ``with`` block, the lock is never available.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()
        self._continuation: Continuation | None = None

    def __enter__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        trio.lowlevel.add_instrument(self)

    def __exit__(self, *exception: object) -> None:
        trio.lowlevel.remove_instrument(self)

    def try_run(self, function: Callable[[], Continuation | None]) -> bool:
        """Call ``function`` in this thread if the loop sleeps, and return whether it was called.

        It may change the tasks' data, but must not call Trio. For that it returns a continuation, which the loop calls
        outside of any task, and which must not raise. No task runs until both have returned.
        """
        if not self._lock.acquire(blocking=False):
            return False
        try:
            if self._continuation is not None:
                return False
            self._continuation = function()
            if self._continuation is not None:
                self._token.run_sync_soon(lambda: None)  # Wake the loop.
            return True
        finally:
            self._lock.release()

    def before_io_wait(self, timeout: float) -> None:
        if timeout > 0:
            self._lock.release()

    def after_io_wait(self, timeout: float) -> None:
        if timeout > 0:
            self._lock.acquire()
            if continuation := self._continuation:
                self._continuation = None
                continuation()
