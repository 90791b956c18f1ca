"""Processes of the testees for rung 4. A node that is to crash has one of its own, which is killed."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import trio

from conformance.reach.pki import Authority
from conformance.reach.process import DoorBroken, Process
from conformance.testee import About
from conformance.verdict import Skipped
from dsdpsystem._processes import freeze_all, kill_all

RESET_SECONDS = 5.0


class Mortal(Process):
    """A process that can be killed; the next request starts it anew."""

    def kill(self) -> None:
        with self._lock:
            child, self._child = self._child, None
            if child is None:
                return
            self._requests.put(None)
            kill_all(child.pid)
            child.wait()

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """It stands still meanwhile, with all that it has started. Raises Skipped where the system cannot do that."""
        assert self._child is not None
        process = self._child.pid
        if not freeze_all(process, True):
            raise Skipped("this operating system cannot suspend processes")
        try:
            yield
        finally:
            freeze_all(process, False)


@dataclass(eq=False)
class Stock:
    """One testee: how its processes are started, and those that nobody uses."""

    command: Sequence[str]
    cwd: str | None
    about: About
    idle: list[Mortal] = field(default_factory=list)


@dataclass
class Pool:
    """What all cases of a run share: the testees of whose nodes a cluster is made, and the authority of all nodes."""

    stocks: tuple[Stock, ...]
    authority: Authority = field(default_factory=Authority.new)
    everything: list[Mortal] = field(default_factory=list)
    _room: tempfile.TemporaryDirectory[str] = field(
        default_factory=lambda: tempfile.TemporaryDirectory(prefix="dsdp-chaos-")
    )
    _stores: int = 0
    patience: float = 1.0

    def take(self, stock: Stock) -> Mortal:
        """A process without nodes; it starts with its first request."""
        # One that runs already costs nothing more.
        stock.idle.sort(key=lambda process: process.running)
        if stock.idle:
            return stock.idle.pop()
        process = Mortal(stock.command, stock.cwd)
        self.everything.append(process)
        return process

    async def give(self, process: Mortal, stock: Stock) -> None:
        """Back, to be used again: its nodes end."""
        if process.running:
            # A broken one was ended, and starts anew when it is taken.
            with contextlib.suppress(DoorBroken):
                await trio.to_thread.run_sync(process.ask, {"verb": "reset"}, RESET_SECONDS * self.patience)
        stock.idle.append(process)

    def store(self) -> Path:
        """A new directory for a voter."""
        self._stores += 1
        path = Path(self._room.name) / str(self._stores)
        path.mkdir()
        return path

    def close(self) -> None:
        for process in self.everything:
            process.kill()
        self._room.cleanup()
