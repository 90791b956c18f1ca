"""Measure free memory, within cgroup limits and `--max-memory`, and derive the default KV cache size from it."""

from __future__ import annotations

import threading
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from weakref import WeakKeyDictionary

from dsdpsystem import _memory

from ._cgroups import folders

CACHE_SHARE = 1 / 3
"""Fraction of free memory that one model's cache may use, leaving space for a drafter and another node."""
REQUESTED_SHARE = 2 / 3
"""Fraction of free memory that a target's cache may use for a user-requested context. The rest is for a drafter."""
MAX_CONTEXTS = 64
"""Maximum cache size in full contexts, which equals the number of sessions that run concurrently."""
DRAFT_POSITIONS = 256
"""Extra cache positions for the draft tree of a session that fills its context."""
LIMITS = (
    ("memory.max", "memory.current"),
    ("memory.high", "memory.current"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes"),
    ("hierarchical_memory_limit", "memory.usage_in_bytes"),
)
"""Names of (limit, usage) in cgroup v2 and v1. Above memory.high a process is throttled almost to a halt. The last
limit is a line of memory.stat, and is the only place where a container can see the limit of its pod or task.
"""
SWAP_LIMITS = (("memory.swap.max", "memory.swap.current"), ("memory.swap.high", "memory.swap.current"))
"""Names of (limit, usage) for swap in cgroup v2."""
JOINT_LIMITS = (
    ("memory.memsw.limit_in_bytes", "memory.memsw.usage_in_bytes"),
    ("hierarchical_memsw_limit", "memory.memsw.usage_in_bytes"),
)
"""Names of (limit, usage) for memory plus swap in cgroup v1."""
PROGRAM_BYTES = 200 << 20
"""Bytes reserved for the program itself."""
FALLBACK_FREE_BYTES = 2 << 30
"""Bytes assumed to be free if the OS does not report it."""
SHARED_GPUS = "shared"
"""The key for all GPUs that use system memory. See :func:`record_gpu_bytes`."""
_context_requested = ContextVar("asked", default=False)
_max_bytes: int | None = None
_on_gpus: WeakKeyDictionary[object, Mapping[Hashable, int]] = WeakKeyDictionary()
_on_gpus_lock = threading.Lock()
_model_processes: WeakKeyDictionary[object, int] = WeakKeyDictionary()


def set_max_bytes(limit: int | None) -> None:
    """Limit what this process and its workers count as theirs, in system memory and on each dedicated GPU."""
    global _max_bytes
    _max_bytes = limit


def max_bytes() -> int | None:
    """Return the limit of :func:`set_max_bytes`, or None."""
    return _max_bytes


def record_gpu_bytes(owner: object, sizes: Mapping[Hashable, int]) -> None:
    """Record what `owner` has allocated on each GPU, until it is garbage collected or recorded again."""
    with _on_gpus_lock:
        _on_gpus[owner] = sizes


def count_as_model(owner: object, pid: int) -> None:
    """Count a child process's memory as that of a loaded model, until it exits or `owner` is garbage collected."""
    _model_processes[owner] = pid


def taken_gpu_bytes(gpu: Hashable) -> int:
    """Return what this process has recorded for a GPU."""
    with _on_gpus_lock:
        return sum(sizes.get(gpu, 0) for sizes in _on_gpus.values())


def within_max(free: int, taken: int | None = None) -> int:
    """Lower `free` bytes to what the limit leaves. `taken`: the bytes in use on a GPU; None for system memory."""
    if _max_bytes is None:
        return free
    if taken is None:
        taken = taken_bytes() + _memory.children_resident_bytes()
    return max(0, min(free, _max_bytes - taken))


def free_bytes() -> int:
    """Return the bytes that this process can still allocate, within system memory and all limits."""
    machine = _memory.machine()
    return within_max(min(_remaining(LIMITS) + ([machine.available] if machine else []), default=FALLBACK_FREE_BYTES))


def taken_bytes() -> int:
    """Return this process's private memory in bytes, or 0 if the OS does not report it."""
    # Whether the OS counts a GPU's buffers in system memory as the process's own depends on the driver.
    return max(_memory.private_resident_bytes(), taken_gpu_bytes(SHARED_GPUS))


def capacity() -> int:
    """Return the bytes that this process could use for models if it had none loaded. May be negative."""
    workers = _memory.children_resident_bytes(pids) if (pids := list(_model_processes.values())) else 0
    return free_bytes() + taken_bytes() + workers - PROGRAM_BYTES


def reachable_bytes() -> int | None:
    """Return `free_bytes` plus free swap, beyond which the process would be killed; None if unknown.

    On macOS and Windows, where swap grows on demand, this is the installed memory.
    """
    machine = _memory.machine()
    if machine is None:
        return None if _max_bytes is None else within_max(_max_bytes)
    memory = min([machine.available, *_remaining(LIMITS)])
    swap = min([machine.swappable, *_remaining(SWAP_LIMITS)])
    return within_max(min([memory + swap, *_remaining(JOINT_LIMITS)]))


def cache_tokens(bytes_each: int, max_context: int, free: int | None = None) -> int:
    """Return the default cache size in positions, given `bytes_each` bytes per position.

    :param free: free memory in bytes; None: :func:`free_bytes`.
    """
    free = free_bytes() if free is None else free
    fitting = int(free * CACHE_SHARE) // bytes_each
    if _context_requested.get():
        fitting = max(fitting, min(max_context + 2 * DRAFT_POSITIONS, int(free * REQUESTED_SHARE) // bytes_each))
    return max(2 * DRAFT_POSITIONS, min(fitting, MAX_CONTEXTS * (max_context + DRAFT_POSITIONS)))


def cache_and_sessions(
    bytes_each: int, session_bytes: int, max_context: int, positions: int | None, free: int
) -> tuple[int, int]:
    """Return (cache positions, sessions) for a model whose sessions each need a fixed `session_bytes`.

    Sessions get half of the budget that remains after one full context. :func:`cache_tokens` sizes the cache.

    :param positions: the cache size, if the user has set one.
    """
    spare = int(free * CACHE_SHARE) - (positions or max_context + DRAFT_POSITIONS) * bytes_each
    sessions = min(max(1, spare // 2 // max(1, session_bytes)), MAX_CONTEXTS)
    return positions or cache_tokens(
        bytes_each, max_context, free - int(sessions * session_bytes / CACHE_SHARE)
    ), sessions


@contextmanager
def context_asked_for(asked: bool) -> Iterator[None]:
    """Tell :func:`cache_tokens`, while a target loads in any engine, whether the user requested the context length.

    If `asked`, the cache may exceed its usual share to fit one full context. Otherwise `--max-context` would have no
    effect when memory is scarce.
    """
    token = _context_requested.set(asked)
    try:
        yield
    finally:
        _context_requested.reset(token)


def _remaining(limits: Sequence[tuple[str, str]]) -> list[int]:
    """Return the bytes left under each of these limits, in every cgroup of this process that sets it."""
    found = [_left_in_group(group, *names) for group in folders("memory") for names in limits]
    return [each for each in found if each is not None]


def _left_in_group(folder: Path, limit: str, used: str) -> int | None:
    stats = _statistics(folder)
    try:
        left = int(stats.get(limit) or (folder / limit).read_text()) - int((folder / used).read_text())
    except (OSError, ValueError):
        return None  # no such group, or "max": no limit
    return max(0, left + (0 if ".swap." in used else _file_cache(stats)))


def _statistics(folder: Path) -> dict[str, str]:
    try:
        return dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
    except (OSError, ValueError):
        return {}


def _file_cache(stats: Mapping[str, str]) -> int:
    """Return the bytes of page cache that count as a cgroup's usage, but that the OS can reclaim."""
    prefix = "total_" if "total_inactive_file" in stats else ""  # cgroup v1: include descendant groups
    return int(stats.get(f"{prefix}inactive_file", 0)) + int(stats.get(f"{prefix}active_file", 0))
