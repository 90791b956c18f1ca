"""Resource limits that a process sets for itself: file descriptors, memory and CPU time."""

from __future__ import annotations

import contextlib
import faulthandler
import math
import signal
import sys

from . import _windows

if sys.platform != "win32":
    import resource

DESCRIPTOR_LIMITS = (1 << 16, 10240)
"""File descriptor limits to try, in order. macOS rejects more than 10240, whatever its hard limit says."""


def raise_descriptors() -> None:
    """Raise this process's file descriptor limit. Windows has no such limit for sockets."""
    if sys.platform == "win32":
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in DESCRIPTOR_LIMITS:
        limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        if soft == resource.RLIM_INFINITY or soft >= limit:
            return
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return


def cap_memory(limit: int) -> None:
    """Make allocations fail beyond a total of ``limit`` bytes, and disable core dumps.

    macOS has no such limit. There, only the CPU time limit bounds how much memory a process can fill.
    """
    if sys.platform == "win32":
        _windows.cap_memory(limit)
        return
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if sys.platform == "linux":
        with contextlib.suppress(ValueError, OSError):  # A lower limit is already set.
            resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))


def limit_cpu_time(seconds: float, wall_factor: float) -> None:
    """Kill this process after ``seconds`` of CPU time, even inside native code. 0 cancels the limit.

    :param wall_factor: multiplier for ``seconds`` on Windows, which can only limit wall-clock time.
    """
    if sys.platform != "win32":
        signal.setitimer(signal.ITIMER_PROF, seconds)
    elif seconds:
        faulthandler.dump_traceback_later(wall_factor * seconds, exit=True)
    else:
        faulthandler.cancel_dump_traceback_later()


def seconds_left() -> float:
    """Return the CPU seconds left before the :func:`limit_cpu_time` limit, or infinity if CPU time is not limited."""
    return (0 if sys.platform == "win32" else signal.getitimer(signal.ITIMER_PROF)[0]) or math.inf
