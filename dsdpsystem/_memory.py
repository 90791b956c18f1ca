"""Query the memory of the machine and of this process, in bytes. cgroup limits are not taken into account."""

from __future__ import annotations

import ctypes
import sys
import warnings
from collections.abc import Collection
from typing import NamedTuple

# Sandboxes omit some /proc statistics, none of which are used here.
warnings.filterwarnings("ignore", r".* memory stats couldn't be determined", RuntimeWarning)


class Machine(NamedTuple):
    """The memory that a machine can still provide."""

    available: int
    """free memory, including what the system can reclaim immediately, such as the file cache"""
    swappable: int
    """additional memory that can be freed by swapping out or compressing other programs"""


def machine() -> Machine | None:
    """Return the machine's free memory, or None if it is unknown, as on Linux without /proc."""
    import psutil

    try:
        memory = psutil.virtual_memory()
        # On macOS and Windows, swap grows on demand, so its current free size is meaningless.
        swappable = psutil.swap_memory().free if sys.platform == "linux" else memory.total - memory.available
    except (OSError, KeyError):
        return None
    return Machine(memory.available, swappable)


def usage() -> dict[str, int] | None:
    """Return the ``total`` memory, how much of it is ``used``, and this ``process``'s share, or None if unknown.

    Mapped model files count as used, although the system could drop them.
    """
    import psutil

    try:
        memory = psutil.virtual_memory()
        resident = psutil.Process().memory_info()
    except (OSError, KeyError, psutil.Error):
        return None
    used = memory.total - memory.available + getattr(resident, "shared", 0)
    return {"total": memory.total, "used": min(max(used, resident.rss), memory.total), "process": resident.rss}


def private_resident_bytes() -> int:
    """Return this process's private resident memory, excluding mapped files, or 0 if it is unknown."""
    return _private_resident_bytes()


def children_resident_bytes(pids: Collection[int] | None = None) -> int:
    """Return the private resident memory of this process's descendants, or of those among `pids`, if it is known."""
    import psutil

    try:
        children = [child.pid for child in psutil.Process().children(recursive=True)]
        return sum(_private_resident_bytes(pid) for pid in children if pids is None or pid in pids)
    except (OSError, psutil.Error):
        return 0


def _private_resident_bytes(*pid: int) -> int:
    import psutil

    try:
        process = psutil.Process(*pid)
        if sys.platform == "darwin":
            try:
                return process.memory_full_info().uss
            except psutil.AccessDenied:  # macOS may deny this even for one's own process.
                return process.memory_info().rss
        info = process.memory_info()
    except (OSError, psutil.Error):
        return 0
    # On Windows `vms` is committed memory, including pages that were never touched.
    return min(info.rss, info.vms) if sys.platform == "win32" else info.rss - info.shared


def trim_heap() -> None:
    """Return freed memory to the system. Otherwise glibc retains much of it, and it still counts as used."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)


def writable() -> int:
    """Return the memory that counts toward :func:`dsdpsystem._limits.cap_memory`, or 0 if it is unknown.

    On macOS, which has no such limit, return the resident size.
    """
    import psutil

    try:
        info = psutil.Process().memory_info()
    except (OSError, psutil.Error):
        return 0
    return getattr(info, {"linux": "data", "win32": "vms"}.get(sys.platform, "rss"))
