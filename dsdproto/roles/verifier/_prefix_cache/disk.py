"""The disk tier's queue. One operation runs at a time, and a slow disk holds nobody up for long (clause DK-5)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Any

from dsdproto.effects import CancelTimer, Compute, Computed, SetTimer, Speaker, TimerFired
from dsdproto.state._disk import DiskWork, Operation, Write
from dsdproto.state.names import KvFormat

DISK = "disk"
"""The key of disk jobs, and of the timer for one that is late."""
LATE_S = 2.0
"""Duration of an operation after which sessions compute instead of waiting for the disk."""
STALLED_S = 30.0
"""Duration of an operation after which the disk is not used until it responds."""

Callback = Callable[[Any], None]
"""Takes an operation's result, or None if it failed."""


@dataclass(slots=True)
class DiskQueue(Speaker):
    """Runs a model's disk operations."""

    model: str
    form: KvFormat
    _waiting: deque[tuple[Operation, Callback | None]] = field(default_factory=deque)
    _callback: Callback | None = None
    _since: float | None = None
    """when the running operation started"""

    @property
    def idle(self) -> bool:
        return self._since is None

    @property
    def queued_bytes(self) -> int:
        """Bytes that wait to be written."""
        return sum([len(each.data) for each, _ in self._waiting if isinstance(each, Write)])

    def is_late(self, now: float) -> bool:
        return self._since is not None and now >= self._since + LATE_S

    def is_stalled(self, now: float) -> bool:
        return self._since is not None and now >= self._since + STALLED_S

    def start(self, operation: Operation, callback: Callback | None, now: float) -> None:
        """Run an operation ahead of the queue. The disk must be :attr:`idle`."""
        assert self.idle
        self._callback = callback
        self._since = now
        self.out.append(Compute(DISK, DiskWork(self.model, self.form, operation), beside=True))
        self.out.append(SetTimer(DISK, now + LATE_S))

    def enqueue(self, operation: Operation, callback: Callback | None = None) -> None:
        """Queue an operation that no user waits for."""
        self._waiting.append((operation, callback))

    def cancel_writes(self, clients: Container[bytes | None]) -> None:
        """Drop the queued writes of these clients, without calling back."""
        kept = [each for each in self._waiting if not (isinstance(each[0], Write) and each[0].use.client in clients)]
        self._waiting = deque(kept)

    def advance(self, now: float) -> None:
        """Start the next queued operation. If the disk has stalled, fail them all, which frees their memory."""
        if self.idle and self._waiting:
            self.start(*self._waiting.popleft(), now)
        while self._waiting and self.is_stalled(now):
            _, callback = self._waiting.popleft()
            if callback is not None:
                callback(None)

    def handle(self, event: Computed | TimerFired, now: float) -> None:
        """Handle the running operation's result, or its timer."""
        if isinstance(event, Computed):
            callback = self._callback
            self._callback = self._since = None
            self.out.append(CancelTimer(DISK))
            if callback is not None:
                callback(event.result)
        elif self._since is not None and not self.is_stalled(now):
            self.out.append(SetTimer(DISK, self._since + (STALLED_S if self.is_late(now) else LATE_S)))
