"""Other processes: their command lines, and how they are started, told apart and ended."""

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

FORKS = sys.platform == "linux"
"""Whether a process may go on in copies of itself. The libraries of macOS do not bear that, and Windows cannot."""
KILL_SECONDS = 5.0

APART: Mapping[str, Any]
"""Options for a subprocess that gets no Ctrl-C with us, and that :func:`kill_all` can end."""
ENDING: tuple[int, ...]
"""The signals by which a process is asked to end."""
if sys.platform == "win32":
    APART = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
else:
    APART = {"start_new_session": True}
    ENDING = (signal.SIGINT, signal.SIGTERM)


def split(command: str) -> list[str]:
    """The words of a command, with quotes of both kinds. On Windows a backslash is a part of a path, and no escape.

    Raises ValueError for a quote without an end.
    """
    words = shlex.shlex(command, posix=True)
    words.whitespace_split, words.commenters = True, ""
    if sys.platform == "win32":
        words.escape = ""
    return list(words)


def quoted(*words: str) -> str:
    """As they are typed into this system's shell."""
    return subprocess.list2cmdline(words) if sys.platform == "win32" else shlex.join(words)


def terminate_all(process: int) -> None:
    """Ask a process that was started :data:`APART` to end, and all that it has started. Windows ends them at once."""
    if sys.platform == "win32":
        kill_all(process)
    else:
        _signal_group(process, signal.SIGTERM)


def kill_all(process: int) -> None:
    """End a process that was started :data:`APART`, and all that it has started. The caller waits for it."""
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
        psutil.wait_procs(family, KILL_SECONDS)  # Their files and ports are theirs until they are gone.


def freeze_all(process: int, frozen: bool) -> bool:
    """Stop a process that was started :data:`APART`, and all that it has started, or let them go on.

    Returns whether this system does that.
    """
    if sys.platform != "win32":
        _signal_group(process, signal.SIGSTOP if frozen else signal.SIGCONT)
    return sys.platform != "win32"


def _signal_group(leader: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, number)


async def ask_to_end(process: trio.Process) -> None:
    """Of a child that ends in good order by SIGTERM, and by the end of its input. Windows has only the second."""
    if sys.platform == "win32" and process.stdin is not None:
        await process.stdin.aclose()
    else:
        process.terminate()


def place() -> str:
    """Two processes with the same can know each other by their ids: one start of a system, one container in it."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return platform.system()  # no containers
