"""One memory budget for the request bodies of all HTTP ports of a process."""

from __future__ import annotations

import trio

from reference_nodes.callers.caller import Caller
from reference_nodes.callers.shares import Shares
from reference_nodes.http.base.errors import ApiError

SMALL_BODY = 64 << 10
"""Bytes that need no reservation. The limit on connections bounds such bodies."""
BUDGET_BYTES = 128 << 20
HEADROOM = 4
"""A body needs this multiple of its size to be free, so that large bodies leave room for smaller ones."""
MAX_HEADROOM_BYTES = 64 << 20
"""Caps that requirement at twice the largest body in memory, which otherwise would never fit."""
WAIT_TIMEOUT_S = 600.0
SCOPE_KEY = "dsdp.body_reservation"
"""Where the ASGI scope holds a request's :class:`Reservation`."""


_budget = trio.lowlevel.RunVar[Shares]("body_budget")


class Reservation:
    """The part of the budget that one request holds until its response ends."""

    def __init__(self, caller: Caller) -> None:
        self._caller, self._size = caller, 0
        self._budget = _budget.get(Shares(BUDGET_BYTES))
        _budget.set(self._budget)

    async def acquire(self, size: int) -> None:
        """Wait for ``size`` bytes, unless the request has its reservation. Raises :class:`ApiError` on timeout."""
        if self._size:
            return
        with trio.move_on_after(WAIT_TIMEOUT_S):
            await self._budget.acquire(self._caller, size, min(HEADROOM * size, MAX_HEADROOM_BYTES))
            self._size = size
            return
        raise ApiError(503, "Too many large requests are in progress. Try again later.", code="overloaded", retry=5)

    def release(self, keep: int = 0) -> None:
        """Return all but ``keep`` bytes to the budget."""
        if keep < self._size:
            self._budget.add(self._caller, keep - self._size)
            self._size = keep
