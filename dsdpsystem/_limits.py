"""Limits that a process sets for itself."""

from __future__ import annotations

import contextlib
import faulthandler
import math
import signal
import sys

from . import _windows

if sys.platform != "win32":
    import resource

DESCRIPTORS = (1 << 16, 10240)
"""The first that is allowed: macOS refuses more than the second, whatever its limit says."""


def raise_descriptors() -> None:
    """Let this process have as many file descriptors as it may need. Windows has no such limit for sockets."""
    if sys.platform == "win32":
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in DESCRIPTORS:
        most = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        if soft == resource.RLIM_INFINITY or soft >= most:
            return
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))
            return


def cap_memory(most: int) -> None:
    """Let allocations fail beyond so many bytes in all, and leave no core dump for that.

    macOS has no such cap: there the one on time bounds what a process can fill.
    """
    if sys.platform == "win32":
        _windows.cap_memory(most)
        return
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if sys.platform == "linux":
        with contextlib.suppress(ValueError, OSError):  # There is a lower one already.
            resource.setrlimit(resource.RLIMIT_DATA, (most, most))


def end_after(seconds: float, patience: float) -> None:
    """End this process when it has worked for so long, also in the middle of a library. 0: never.

    :param patience: Windows can only go by the clock, and waits so many times as long.
    """
    if sys.platform != "win32":
        signal.setitimer(signal.ITIMER_PROF, seconds)
    elif seconds:
        faulthandler.dump_traceback_later(patience * seconds, exit=True)
    else:
        faulthandler.cancel_dump_traceback_later()


def seconds_left() -> float:
    """Of the processor, until :func:`end_after` strikes; infinite where nobody counts them."""
    return (0 if sys.platform == "win32" else signal.getitimer(signal.ITIMER_PROF)[0]) or math.inf
