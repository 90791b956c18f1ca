"""Run Markdown parsing in worker processes with time and memory limits.

Any of the 600 lexers may have a slow regular expression, and Python's ``re`` holds the GIL: in a thread, one slow match
would block the whole node.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from reference_nodes.callers.shares import FairThreads

log = logging.getLogger("dsdp.http")

WORKER = Path(__file__).with_name("worker.py")
MIN_CPU_S, MAX_CPU_S = 2.0, 8.0
"""Minimum and maximum CPU time limit for one parse, in seconds."""
CPU_PER_CHARACTER_S = 1e-4
"""CPU seconds added to the limit per character: 5 times the cost of tables and formulas, 100 times that of prose."""


class ParserProcess:
    """A worker process that runs one call at a time. It starts on demand and restarts after it exits."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()
        self._thread = FairThreads(1)
        atexit.register(self.close)

    async def in_turn[Result](self, work: Callable[..., Result], *arguments: Any) -> Result:
        """Run ``work``, which uses :meth:`call`, in a dedicated thread outside Trio's shared thread limit.

        If the caller is cancelled while queued, ``work`` does not start.
        """
        return await self._thread.run(work, *arguments)

    def call[Result](self, characters: int, function: Callable[..., Result], *arguments: Any) -> Result | None:
        """Call ``function`` in the worker and block. ``characters`` sets the time limit. None: a limit was exceeded."""
        seconds = min(MIN_CPU_S + CPU_PER_CHARACTER_S * characters, MAX_CPU_S)
        with self._lock:
            try:
                if self._process is None or self._process.poll() is not None:
                    self.close()
                    command, pipe = [sys.executable, "-P", str(WORKER)], subprocess.PIPE
                    self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL)
                assert self._process.stdin and self._process.stdout
                self._process.stdin.write(pickle.dumps((seconds, function, arguments)))
                self._process.stdin.flush()
                return pickle.load(self._process.stdout)
            except (OSError, EOFError, pickle.UnpicklingError) as error:
                why = f"it exited or took more than {seconds:.1f} s" if isinstance(error, EOFError) else error
                log.warning("%d characters are shown as plain text: the Markdown worker failed (%s)", characters, why)
                self.close()
                return None

    def close(self) -> None:
        """Kill the worker process."""
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(OSError), process:
                process.kill()


STREAM_PARSER, HISTORY_PARSER = ParserProcess(), ParserProcess()
"""Workers for streaming responses and for stored chats. They are separate so that stored chats never delay a stream."""
GUEST_HISTORY_PARSER = ParserProcess()
"""One text can take seconds, so the stored chats of guests do not share a process with the owner's."""
