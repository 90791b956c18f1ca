"""Decide in which order a connection's frames are written (spec/flow.md).

Heartbeats and the messages of sessions never wait for more than one frame of bulk data, and transfers on different
channels take turns. The driver takes bytes only when its socket has room, so the order is decided as late as possible.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from dataclasses import dataclass, field

WRITE_BYTES = 1 << 16
"""The most bytes that a driver should take for one write."""
STALL_TIMEOUT_S = 30.0
"""A connection makes progress while it carries :data:`WRITE_BYTES` in this many seconds (clause FC-3)."""
FRAGMENT_BYTES = 1 << 17
"""The bulk data in one frame, where its sender is free to choose. That takes 0.2 s at 5 Mbit/s."""
MIN_BULK_BYTES = 1 << 14
"""A shorter frame is no transfer. The rows of a decode round are as urgent as its verdict."""


@dataclass(frozen=True, slots=True)
class _Mark:
    key: Hashable


@dataclass(slots=True)
class SendQueue:
    """The frames that wait to be written. Those of one channel keep their order."""

    size: int = 0
    """bytes in the queue"""
    backlog: int = 0
    """bytes of the frames that are neither bulk data nor behind any. Senders of bulk data limit themselves"""
    reached: list[Hashable] = field(default_factory=list)
    """keys of the marks whose frames have been taken; the caller removes them"""
    _started: memoryview | bytes = b""
    """the rest of a frame whose beginning has been taken"""
    _frames: deque[bytes] = field(default_factory=deque)
    _transfers: dict[int, deque[bytes | _Mark]] = field(default_factory=dict)
    """by channel, in the order of their turns. Each begins with a frame"""

    def put(self, channel: int, frame: bytes, bulk: bool = False) -> None:
        """Queue a frame. ``bulk``: its message carries rows, KV state or an image."""
        self.size += len(frame)
        if channel in self._transfers or (bulk and len(frame) >= MIN_BULK_BYTES):
            self._transfers.setdefault(channel, deque()).append(frame)
        else:
            self._frames.append(frame)
            self.backlog += len(frame)

    def put_heartbeat(self, frame: bytes) -> None:
        """Queue a PING or PONG. It overtakes other messages only if they take more than one write."""
        self.put(0, frame)
        if self.backlog > WRITE_BYTES:
            self._frames.rotate()

    def mark(self, channel: int, key: Hashable) -> None:
        """Add ``key`` to :attr:`reached` once the bulk data that the channel has queued so far has been taken."""
        if channel in self._transfers:
            self._transfers[channel].append(_Mark(key))
        else:
            self.reached.append(key)

    def discard(self, channel: int | None = None) -> None:
        """Drop the unsent bulk data and marks of a closed channel, or of all channels."""
        for each in list(self._transfers) if channel is None else (channel,):
            self.size -= sum([len(frame) for frame in self._transfers.pop(each, ()) if isinstance(frame, bytes)])

    def take(self, max_bytes: int | None = None) -> bytes:
        """Remove and return the next bytes to write: all of them, or at most ``max_bytes``."""
        room = self.size if max_bytes is None else min(self.size, max_bytes)
        parts: list[memoryview | bytes] = []
        while room and (frame := self._started or self._next_frame(room if parts else self.size)):
            if len(frame) > room:
                frame, self._started = memoryview(frame)[:room], memoryview(frame)[room:]
            else:
                self._started = b""
            parts.append(frame)
            room -= len(frame)
            self.size -= len(frame)
        return b"".join(parts)

    def _next_frame(self, max_bulk_bytes: int) -> bytes:
        """Remove the next frame. A longer bulk frame stays for the next write, so that others can still precede it."""
        if self._frames:
            self.backlog -= len(self._frames[0])
            return self._frames.popleft()
        channel, entries = next(iter(self._transfers.items()))
        frame = entries[0]
        assert isinstance(frame, bytes)
        if len(frame) > max_bulk_bytes:
            return b""
        entries.popleft()
        while entries and isinstance(mark := entries[0], _Mark):
            self.reached.append(mark.key)
            entries.popleft()
        del self._transfers[channel]
        if entries:
            self._transfers[channel] = entries
        return frame
