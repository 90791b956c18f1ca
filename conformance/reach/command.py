"""Runs an operator's command, such as `--join-command`: starts it, reads its output and ends its process tree."""

from __future__ import annotations

import re
import subprocess
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from conformance.trial import Trial
from conformance.verdict import DOOR as ADAPTER_VIOLATION
from conformance.verdict import Failed
from dsdpsystem._processes import NEW_PROCESS_GROUP, kill_all, split, terminate_all

START_SECONDS = 20.0
"""Seconds to wait for a command's first output. Interpreters and compilers can be slow to start."""
END_SECONDS = 2.0
"""Seconds between asking a command to terminate and killing it."""
TOKEN = re.compile(r"dsdp-join-1-[a-z2-7]+(?:-[a-z2-7]+)*", re.IGNORECASE)
MAX_OUTPUT_LINES = 200
SHOWN_LINES = 6
MAX_LINE = 1 << 16


class RunningCommand:
    """A started command, with its combined stdout and stderr and its exit status."""

    def __init__(self, name: str, trial: Trial, process: trio.Process) -> None:
        self.name = name
        self.trial = trial
        self.process = process
        self.lines: deque[str] = deque(maxlen=MAX_OUTPUT_LINES)
        self.token = ""
        """The first join token that the command printed."""
        self._eof = False
        self._changed = trio.Event()

    async def read(self) -> None:
        """Read the command's output until it ends. Runs concurrently with the case."""
        assert self.process.stdout is not None
        rest = b""
        async for data in self.process.stdout:
            *complete_lines, rest = (rest + data).split(b"\n")
            for line in complete_lines:
                self._add_line(line)
            rest = rest[-MAX_LINE:]
        self._add_line(rest)
        self._eof = True
        self._notify()

    def _add_line(self, line: bytes) -> None:
        text = line.decode(errors="replace").strip()
        if not text:
            return
        if found := TOKEN.search(text):
            self.token = self.token or found[0]
            # A token is secret while it is valid, and reports get shared.
            text = TOKEN.sub("(a token)", text)
        self.lines.append(text)
        self.trial.wire.event(self.name, text[:400])
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def printed_token(self) -> str:
        """Wait for the command to print a join token, and return it. Raise Failed if it prints none."""
        with trio.move_on_after(self.trial.seconds(START_SECONDS)):
            while not self.token and not self._eof:
                await self._changed.wait()
        if self.token:
            return self.token
        raise self.broken("printed no token", "a line that contains dsdp-join-1-...", timed=not self._eof)

    async def status(self, seconds: float = START_SECONDS) -> int | None:
        """Wait for the exit status (negative for a signal). Return None if the command is still running."""
        with trio.move_on_after(self.trial.seconds(seconds)):
            return await self.process.wait()
        return None

    def broken(self, said: str, wanted: str, *, timed: bool = False) -> Failed:
        """Return a failure, with the last output lines, for a command that violated the suite's interface."""
        for line in list(self.lines)[-SHOWN_LINES:]:
            self.trial.note(f"{self.name} printed: {line}")
        got = "\n".join(list(self.lines)[-SHOWN_LINES:]) or "nothing"
        return Failed(ADAPTER_VIOLATION, f"--{self.name} {said}", wanted, got, timed=timed)

    async def end(self) -> None:
        """Terminate the command and every process that it started."""
        terminate_all(self.process.pid)
        with trio.move_on_after(END_SECONDS):
            await self.process.wait()
        kill_all(self.process.pid)
        await self.process.wait()


@asynccontextmanager
async def running(name: str, words: list[str], trial: Trial) -> AsyncIterator[RunningCommand]:
    """Run the command for the duration of the block. Raise Failed if it cannot be started.

    :param name: the name of the command-line option, for failure messages.
    """
    try:
        process = await trio.lowlevel.open_process(
            words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **NEW_PROCESS_GROUP
        )
    except OSError as error:
        problem = f"--{name}: {words[0]} cannot be started: {error.strerror}"
        raise Failed(ADAPTER_VIOLATION, problem, "a program", "none") from error
    command = RunningCommand(name, trial, process)
    trial.wire.event(name, "started")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(command.read)
        try:
            yield command
        finally:
            with trio.CancelScope(shield=True):
                await command.end()
            nursery.cancel_scope.cancel()


def filled(command: str, **values: str) -> list[str]:
    """Split a command as a shell would, and substitute each `{name}` placeholder."""
    words = split(command)
    for name, value in values.items():
        words = [word.replace(f"{{{name}}}", value) for word in words]
    return words
