"""The machine's memory and this process's, in bytes. Limits of control groups are not counted here."""

from __future__ import annotations

import ctypes
import sys
import warnings
from typing import NamedTuple

# Sandboxes leave figures out of /proc that nobody asks for here.
warnings.filterwarnings("ignore", r".* memory stats couldn't be determined", RuntimeWarning)


class Machine(NamedTuple):
    """What a machine has left."""

    available: int
    """with what the system can drop at once, such as its file cache"""
    yielded: int
    """what other programs can be made to give up besides, by being swapped out or compressed"""


def machine() -> Machine | None:
    """None: the system does not say, as Linux without /proc."""
    import psutil

    try:
        memory = psutil.virtual_memory()
        # The swap of macOS and Windows grows as far as it takes, so what is free of it now tells nothing.
        yielded = psutil.swap_memory().free if sys.platform == "linux" else memory.total - memory.available
    except (OSError, KeyError):
        return None
    return Machine(memory.available, yielded)


def taken() -> int:
    """What this process has for itself now, without the files that it has mapped; 0 where the system does not say."""
    import psutil

    try:
        if sys.platform == "darwin":
            try:
                return psutil.Process().memory_full_info().uss
            except psutil.AccessDenied:  # macOS may deny this even for one's own process.
                return psutil.Process().memory_info().rss
        mine = psutil.Process().memory_info()
    except (OSError, psutil.Error):
        return 0
    # On Windows `vms` is what is committed, with pages that were never touched.
    return min(mine.rss, mine.vms) if sys.platform == "win32" else mine.rss - mine.shared


def give_back() -> None:
    """Return freed memory to the system. glibc keeps much of it otherwise, where it counts as taken."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)


def writable() -> int:
    """What :func:`dsdpsystem._limits.cap_memory` counts of this process; 0 where the system does not say.

    On macOS, which has no such cap, it is what is resident.
    """
    import psutil

    try:
        mine = psutil.Process().memory_info()
    except (OSError, psutil.Error):
        return 0
    return getattr(mine, {"linux": "data", "win32": "vms"}.get(sys.platform, "rss"))
