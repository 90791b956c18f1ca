"""Track which caller a task serves, and share worker threads fairly between callers."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import nullcontext
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple, TypeVar
from weakref import WeakValueDictionary

import trio

Result = TypeVar("Result")


class Caller(NamedTuple):
    """The unit of fair sharing: the owner, the address of an API client, a guest, or another node."""

    kind: Literal["owner", "client", "guest", "peer"]
    key: Hashable = None


OWNER = Caller("owner")
current_caller = ContextVar("current_caller", default=OWNER)
"""Set for each HTTP request, and inherited by the tasks that it starts."""


class FairThreads:
    """A thread pool that serves callers in turn. All guests together get one thread and one turn."""

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self._limiters = trio.lowlevel.RunVar[WeakValueDictionary[Hashable, trio.CapacityLimiter]]("limiters")

    async def run(self, work: Callable[..., Result], *arguments: Any) -> Result:
        """Run ``work`` in a thread. If the task is cancelled while it waits, ``work`` never starts."""
        caller = current_caller.get()
        guest = caller.kind == "guest"
        # Each limiter is a FIFO queue. A caller's backlog waits in its own, so the shared one stays short.
        own = self._limiter(caller, 1 if guest else self._threads)
        async with own, self._limiter("guests", 1) if guest else nullcontext():
            return await trio.to_thread.run_sync(work, *arguments, limiter=self._limiter("all", self._threads))

    def _limiter(self, key: Hashable, tokens: int) -> trio.CapacityLimiter:
        self._limiters.set(limiters := self._limiters.get(WeakValueDictionary()))
        return limiters.setdefault(key, trio.CapacityLimiter(tokens))
