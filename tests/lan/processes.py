"""Child processes on LAN machines: their JSON-lines events, and fault injection with signals."""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.lan.lan import Lan

HANG_TIMEOUT_S = 180.0
"""Timeout in seconds for detecting hangs. It is not a performance bound."""
TAIL_LINES = 20
DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL") if shutil.which("setpriv") else ()
"""Kill children when the parent dies, because a stopped process cannot see EOF on stdin."""


class Died(AssertionError):
    """A process exited unexpectedly."""


class Watch:
    """Wakes waiters when a process prints a line."""

    def __init__(self) -> None:
        self.changed = threading.Condition()

    def until(self, condition: Callable[[], Any], what: str, seconds: float = HANG_TIMEOUT_S) -> Any:
        """Wait until ``condition`` is truthy, and return its value. It is checked after each line of output."""
        with self.changed:
            found = self.changed.wait_for(condition, seconds)
        assert found, f"not within {seconds:g} s: {what}"
        return found


class Process:
    """A process on one machine. It reads commands from stdin and exits at EOF, so also if the test is killed.

    :param module: the module to run with ``python -m``.
    :param document: its only argument, passed as JSON.
    """

    def __init__(self, lan: Lan, machine: str, module: str, document: dict[str, Any], watch: Watch, log: Path) -> None:
        self.machine = machine
        self.watch = watch
        self.log = log
        self.lines: list[dict[str, Any]] = []
        """events printed so far"""
        self.ended = False
        command = [*DIE_WITH_PARENT, *lan.command(machine), sys.executable, "-m", module, json.dumps(document)]
        with log.open("ab") as file:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=file, text=True, bufsize=1
            )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        return self._process.pid

    def find_event(self, event: str, since: int = 0) -> dict[str, Any] | None:
        """Return the first line with this event, starting at index ``since``."""
        return next((line for line in self.lines[since:] if line["event"] == event), None)

    def expect(self, event: str, since: int = 0) -> dict[str, Any]:
        """Wait for such a line. Raises :class:`Died` when the process ends before."""

        def look() -> dict[str, Any] | None:
            found = self.find_event(event, since)
            if found is None and self.ended:
                raise Died(f"{self.machine} ended without {event!r}:\n{self.tail()}")
            return found

        return self.watch.until(look, f"{self.machine} says {event!r}; the end of its log:\n{self.tail()}")

    def send_command(self, **command: Any) -> None:
        """Send a command: one JSON line."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(command) + "\n")

    def kill(self) -> None:
        """SIGKILL; returns when the process is gone."""
        self._process.kill()
        self._process.wait(HANG_TIMEOUT_S)
        self._reader.join(HANG_TIMEOUT_S)

    def leave(self) -> None:
        """Shut down gracefully."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait(HANG_TIMEOUT_S)
        self._reader.join(HANG_TIMEOUT_S)

    def stop(self) -> None:
        """SIGSTOP."""
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """SIGCONT."""
        self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        """Clean up after a test, whatever the state of the process."""
        self.kill()
        for stream in (self._process.stdin, self._process.stdout):
            with contextlib.suppress(OSError):
                assert stream is not None
                stream.close()

    def tail(self) -> str:
        lines = self.log.read_text("utf-8", "replace").splitlines()
        return "\n".join(f"  | {line}" for line in lines[-TAIL_LINES:])

    def _read(self) -> None:
        assert self._process.stdout is not None
        for text in self._process.stdout:
            line = json.loads(text)
            with self.watch.changed:
                self.lines.append(line)
                self.watch.changed.notify_all()
        with self.watch.changed:
            self.ended = True
            self.watch.changed.notify_all()


def tails(processes: Sequence[Process]) -> str:
    """The ends of all logs, for a failure's message."""
    return "\n".join(f"{process.machine} (pid {process.pid}):\n{process.tail()}" for process in processes)
