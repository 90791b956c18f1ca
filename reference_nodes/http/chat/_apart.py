"""Markdown is read in processes of its own, under a cap on time and memory.

Nobody can vouch for the regular expressions of 600 lexers, and Python's ``re`` holds the interpreter lock: in a thread,
one slow match would stop the whole node.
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
from typing import Any, TypeVar

from reference_nodes.text._callers import FairThreads

log = logging.getLogger("dsdp.http")

Result = TypeVar("Result")
WORKER = Path(__file__).with_name("_worker.py")
LEAST_SECONDS, MOST_SECONDS = 2.0, 8.0
"""Of the processor, for one reading."""
CHARACTER_SECONDS = 1e-4
"""What each character adds to the least: five times what tables and formulas take, a hundred times what prose does."""


class Apart:
    """One process that does one thing at a time. It is started when it is needed, and anew when it has ended."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()
        self._thread = FairThreads(1)
        atexit.register(self.close)

    async def in_turn(self, work: Callable[..., Result], *arguments: Any) -> Result:
        """Do ``work``, which uses :meth:`call`, in a thread that is none of Trio's common ones.

        Who is cancelled while others have their turn begins nothing.
        """
        return await self._thread.run(work, *arguments)

    def call(self, characters: int, function: Callable[..., Result], *arguments: Any) -> Result | None:
        """Blocks until the process has called a function that reads so many characters. None: it passed a cap."""
        seconds = min(LEAST_SECONDS + CHARACTER_SECONDS * characters, MOST_SECONDS)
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
                why = f"it ended, or took more than {seconds:.1f} s" if isinstance(error, EOFError) else error
                log.warning("%d characters are shown as plain text: no answer from their reader (%s)", characters, why)
                self.close()
                return None

    def close(self) -> None:
        """End the process."""
        process, self._process = self._process, None
        if process is not None:
            with contextlib.suppress(OSError), process:
                process.kill()


RUNNING, STORED = Apart(), Apart()
"""For answers while they are written, and for texts that a page has kept: the second never holds up the first."""
STORED_BY_GUESTS = Apart()
"""One text can take seconds, so the stored chats of guests do not share a process with the owner's."""
