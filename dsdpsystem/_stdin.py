"""Read standard input from a Trio task, when it is not a terminal."""

from __future__ import annotations

import os
import sys

import trio


def open_stdin() -> trio.abc.ReceiveStream:
    """Return standard input as a Trio stream. Nothing else may read it afterward."""
    descriptor = os.dup(sys.stdin.fileno())
    return _ThreadedPipeStream(descriptor) if sys.platform == "win32" else trio.lowlevel.FdStream(descriptor)


async def stdin_ended() -> None:
    """Wait for EOF on standard input. The system closes the pipe no matter how the parent process exits."""
    async with open_stdin() as stdin:
        while await stdin.receive_some():
            continue


class _ThreadedPipeStream(trio.abc.ReceiveStream):
    """Thread-based reader, as Windows cannot poll an inherited pipe. Data from a canceled read is lost."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        # Any operation on a pipe blocks while a read is pending, and loading a DLL touches standard input.
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), sys.stdin.fileno())

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        return await trio.to_thread.run_sync(os.read, self._descriptor, max_bytes or 1 << 16, abandon_on_cancel=True)

    async def aclose(self) -> None:
        """Leave the descriptor open, because closing it would block on a pending read."""
        await trio.lowlevel.checkpoint()
