"""Portable helpers for subprocesses: quoting command lines, and starting, identifying and stopping processes."""

from __future__ import annotations

import contextlib
import os
import platform
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import trio

CAN_FORK = sys.platform == "linux"
"""Whether fork without exec is safe. It breaks macOS system libraries, and Windows has no fork."""
KILL_TIMEOUT_S = 5.0

NEW_PROCESS_GROUP: Mapping[str, Any]
"""Options that start a subprocess in its own group, so that it gets no Ctrl-C and :func:`kill_all` can kill it."""
SHUTDOWN_SIGNALS: tuple[int, ...]
"""Signals that request a graceful shutdown."""
if sys.platform == "win32":
    NEW_PROCESS_GROUP = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    SHUTDOWN_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
else:
    NEW_PROCESS_GROUP = {"start_new_session": True}
    SHUTDOWN_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def split(command: str) -> list[str]:
    """Split a command line, honoring single and double quotes. On Windows a backslash is not an escape character.

    Raises ValueError for an unclosed quote.
    """
    words = shlex.shlex(command, posix=True)
    words.whitespace_split, words.commenters = True, ""
    if sys.platform == "win32":
        words.escape = ""
    return list(words)


def quoted(*words: str) -> str:
    """Join words into a command line that is quoted for this system's shell."""
    return subprocess.list2cmdline(words) if sys.platform == "win32" else shlex.join(words)


def terminate_all(process: int) -> None:
    """Send SIGTERM to a process started with :data:`NEW_PROCESS_GROUP` and its descendants. On Windows, kill them."""
    if sys.platform == "win32":
        kill_all(process)
    else:
        _signal_group(process, signal.SIGTERM)


def kill_all(process: int) -> None:
    """Kill a process started with :data:`NEW_PROCESS_GROUP` and its descendants. The caller must still reap it."""
    if sys.platform != "win32":
        _signal_group(process, signal.SIGKILL)
        return
    import psutil

    with contextlib.suppress(psutil.Error):
        first = psutil.Process(process)
        family = [first, *first.children(recursive=True)]
        for member in family:
            with contextlib.suppress(psutil.Error):
                member.kill()
        psutil.wait_procs(family, KILL_TIMEOUT_S)  # They hold their files and ports until they have exited.


def freeze_all(process: int, frozen: bool) -> bool:
    """Suspend or resume a process started with :data:`NEW_PROCESS_GROUP` and its descendants.

    Return whether this system supports it.
    """
    if sys.platform != "win32":
        _signal_group(process, signal.SIGSTOP if frozen else signal.SIGCONT)
    return sys.platform != "win32"


def _signal_group(leader: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, number)


async def ask_to_end(process: trio.Process) -> None:
    """Gracefully stop a child that exits on SIGTERM and on EOF of its stdin. On Windows, only EOF is available."""
    if sys.platform == "win32" and process.stdin is not None:
        await process.stdin.aclose()
    else:
        process.terminate()


def lower_priority() -> None:
    """Let other processes go first. On Linux this affects the calling thread, and the threads that it starts later."""
    if sys.platform == "win32":
        import psutil

        psutil.Process().nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)
    else:
        with contextlib.suppress(OSError):
            os.nice(10)


def place() -> str:
    """Return an id of this boot and PID namespace. Processes with the same id can refer to each other by PID."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return platform.system()  # no containers
