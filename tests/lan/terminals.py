"""Run command lines on LAN machines as a user would, and inspect their output."""

from __future__ import annotations

import codecs
import contextlib
import os
import re
import shlex
import signal
import subprocess
import threading
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from tests.lan.namespaces import NamespaceLan
from tests.lan.processes import DIE_WITH_PARENT, HANG_TIMEOUT_S, Watch
from tests.support.processes import DSDP


class Terminal:
    """One command on one machine, as a person sees it."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], line: str, stdin_text: str = "") -> None:
        """``line`` labels error messages. ``stdin_text`` is written to stdin, which is then closed."""
        self.line = line
        self.lines: list[str] = []
        self.over = False  # whether the output has reached EOF
        self.watch = Watch()
        self._process = subprocess.Popen(
            [*DIE_WITH_PARENT, *command],
            env={**os.environ, **environment, "PYTHONUNBUFFERED": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,  # so that a shell's children are stopped with it
        )
        assert self._process.stdin is not None
        with self._process.stdin as stdin, contextlib.suppress(BrokenPipeError):
            stdin.write(stdin_text)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    @property
    def pid(self) -> int:
        """The PID of the top-level process."""
        return self._process.pid

    def _read(self) -> None:
        assert self._process.stdout is not None
        self._take(self._process.stdout)

    def _take(self, output: Iterable[str]) -> None:
        for text in output:
            with self.watch.changed:
                self.lines.append(text)
                self.watch.changed.notify_all()
        with self.watch.changed:
            self.over = True
            self.watch.changed.notify_all()

    def wait_for_output(self, pattern: str, seconds: float = HANG_TIMEOUT_S) -> str:
        """Wait for output that matches ``pattern``. Return the match, or its first group."""

        def find_match() -> str | None:
            found = re.search(pattern, "".join(self.lines))
            assert found or not self.over, f"the command exited without printing {pattern!r}"
            return found and (found[1] if found.groups() else found[0])

        try:
            return str(self.watch.until(find_match, pattern, seconds))
        except AssertionError as error:
            raise AssertionError(f"{error}; `{self.line}` said:\n{''.join(self.lines)}") from None

    def wait_for_exit(self, expected: int = 0) -> str:
        """Wait for exit, assert that the exit code is ``expected``, and return all output."""
        code = self._wait()
        self._reader.join(HANG_TIMEOUT_S)
        text = "".join(self.lines)
        assert code == expected, f"`{self.line}` ended with {code}:\n{text}"
        return text

    def _wait(self) -> int:
        return self._process.wait(HANG_TIMEOUT_S)

    def interrupt(self, expected: int = 0) -> str:
        """Ctrl-C."""
        os.killpg(self.pid, signal.SIGINT)
        return self.wait_for_exit(expected)

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.wait(HANG_TIMEOUT_S)
        self._reader.join(HANG_TIMEOUT_S)
        assert self._process.stdout is not None
        self._process.stdout.close()


class Streaming(Terminal):
    """A terminal that exposes partial lines."""

    def _read(self) -> None:
        assert self._process.stdout is not None
        self._take(codecs.iterdecode(iter(partial(os.read, self._process.stdout.fileno(), 4096), b""), "utf-8"))


class Machines:
    """Two machines and the commands running on them."""

    def __init__(self, lan: NamespaceLan, folder: Path, stack: contextlib.ExitStack) -> None:
        self.lan, self.folder, self._stack = lan, folder, stack
        self.environment = {machine: {"DSDP_HOME": str(folder / machine)} for machine in lan.machines}

    def command(self, machine: str) -> list[str]:
        """Return the command prefix that runs a program on ``machine``."""
        return self.lan.command(machine)

    def type(self, machine: str, line: str) -> Terminal:
        """Start a `dsdp` command line on ``machine``."""
        return self.start(self.command(machine), line, self.environment[machine])

    def start(self, command: Sequence[str], line: str, environment: Mapping[str, str] | None = None) -> Terminal:
        """Run a command line with a custom prefix. It is stopped at teardown."""
        (program, *argv) = shlex.split(line, comments=True)
        assert program == "dsdp"
        return self.begun(Terminal([*command, *DSDP, *argv], environment or {}, line))

    def shell(self, machine: str, line: str, environment: Mapping[str, str], stdin_text: str = "") -> Terminal:
        """Run a command line in a shell."""
        command = [*self.command(machine), "sh", "-c", line]
        return self.begun(Terminal(command, self.environment[machine] | dict(environment), line, stdin_text))

    def begun(self, terminal: Any) -> Any:
        """Register a terminal to be stopped at teardown."""
        self._stack.callback(terminal.close)
        return terminal
