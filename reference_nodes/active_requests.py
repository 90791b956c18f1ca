"""Count the requests that a node has accepted. One may have no session yet, or several in turn."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_current: ContextVar[object | None] = ContextVar("current_request", default=None)


class AcceptedRequests:
    """What a drain waits for, besides the sessions of other nodes."""

    def __init__(self) -> None:
        self.draining = False
        """whether the node refuses new requests"""
        self._holders = Counter[object]()

    def __len__(self) -> int:
        return len(self._holders)

    @contextmanager
    def track(self) -> Iterator[None]:
        """Count a request during the block. Nested blocks, even in tasks that it starts, belong to the same one."""
        outer = _current.get()
        request = outer or object()
        _current.set(request)
        self._holders[request] += 1
        try:
            yield
        finally:
            _current.set(outer)
            self._holders[request] -= 1
            if not self._holders[request]:
                del self._holders[request]
