"""Standard input for a Trio task, where it is the pipe from whoever has started this process."""

from __future__ import annotations

import os
import sys

import trio


def open_stdin() -> trio.abc.ReceiveStream:
    """Nothing else may read it afterwards."""
    descriptor = os.dup(sys.stdin.fileno())
    return _InThread(descriptor) if sys.platform == "win32" else trio.lowlevel.FdStream(descriptor)


async def stdin_ended() -> None:
    """Returns when the other end is closed, which the system does however its process ends."""
    async with open_stdin() as stdin:
        while await stdin.receive_some():
            continue


class _InThread(trio.abc.ReceiveStream):
    """Windows cannot wait for an inherited pipe. What a read brings after it was cancelled is lost."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        # Whatever touches a pipe waits for the read that is under way, and loading a DLL touches standard input.
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), sys.stdin.fileno())

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        return await trio.to_thread.run_sync(os.read, self._descriptor, max_bytes or 1 << 16, abandon_on_cancel=True)

    async def aclose(self) -> None:
        """The descriptor stays open, since closing it would wait for that read too."""
        await trio.lowlevel.checkpoint()
