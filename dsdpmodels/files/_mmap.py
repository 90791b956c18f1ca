"""Memory-map files, and control which of their pages count toward this process's resident memory.

Pages of a mapped file that were read count as this process's memory until they are released. The OS keeps released
pages in its page cache while memory allows, so reading them again is almost free.
"""

from __future__ import annotations

import mmap
from contextlib import suppress
from pathlib import Path

import numpy as np


def map_file(path: Path) -> np.ndarray:
    """Map a file as a shared, read-only uint8 array. Raises OSError, or ValueError if the file is empty."""
    with path.open("rb") as file:
        memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    for advice in ("MADV_HUGEPAGE", "MADV_WILLNEED"):  # huge pages, where supported for files, gain 5% in speed
        advise(memory, advice)
    return np.frombuffer(memory, np.uint8)


def release_pages(array: np.ndarray) -> None:
    """Release the pages of a read-only memory-mapped array to the OS. Do nothing for other arrays."""
    memory: object = array
    while isinstance(memory, np.ndarray):
        memory = memory.base
    if isinstance(memory, memoryview):
        memory = memory.obj
    if not isinstance(memory, mmap.mmap) or array.flags.writeable or not array.nbytes:
        return
    low, high = np.lib.array_utils.byte_bounds(array)
    begin = np.frombuffer(memory, np.uint8).ctypes.data
    first = (low - begin) // mmap.PAGESIZE * mmap.PAGESIZE
    advise(memory, "MADV_DONTNEED", first, high - begin - first)


def advise(memory: mmap.mmap, advice: str, start: int = 0, length: int | None = None) -> None:
    """Call madvise on a range of mapped memory, if the OS supports this advice."""
    if hasattr(mmap, advice):
        with suppress(OSError):
            memory.madvise(getattr(mmap, advice), start, len(memory) - start if length is None else length)
