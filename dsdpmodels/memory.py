"""How many positions a model's cache may hold: from the memory that is free, unless somebody says."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from dsdpsystem import _memory

from .groups import folders

SHARE = 1 / 3
"""Of the free memory that one model's cache may fill: there may be a drafter besides, and another node."""
ASKED_SHARE = 2 / 3
"""That a target's cache may fill for a context that the user has asked for: the rest is a drafter's."""
MOST_CONTEXTS = 64
"""Whole contexts that a cache has room for at most: as many sessions are computed at one time."""
ROOM = 256
"""Positions beyond the context, for the draft tree of a session that fills it."""
LIMITS = (
    ("memory.max", "memory.current"),
    ("memory.high", "memory.current"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes"),
    ("hierarchical_memory_limit", "memory.usage_in_bytes"),
)
"""Of a control group, version 2 and 1: how much it may use, and how much it does. Beyond memory.high a process all but
stands still. The last limit, a line of memory.stat, is the one trace that a container sees of its pod's or task's.
"""
SWAP_LIMITS = (("memory.swap.max", "memory.swap.current"), ("memory.swap.high", "memory.swap.current"))
"""The same for the swap, in version 2."""
JOINT_LIMITS = (
    ("memory.memsw.limit_in_bytes", "memory.memsw.usage_in_bytes"),
    ("hierarchical_memsw_limit", "memory.memsw.usage_in_bytes"),
)
"""The same for memory and swap together, in version 1."""
UNKNOWN = 2 << 30
"""Bytes taken for free where the system does not say."""
_asked = ContextVar("asked", default=False)


def free_bytes() -> int:
    """Memory that this process may still fill: what the system has left, or the tightest limit of a control group."""
    machine = _memory.machine()
    return min(_left(LIMITS) + ([machine.available] if machine else []), default=UNKNOWN)


def taken_bytes() -> int:
    """Memory that this process has for itself now; 0 where the system does not say."""
    return _memory.taken()


def reachable_bytes() -> int | None:
    """`free_bytes` with the swap: a process that wants more than this is ended. None: the system does not say.

    On macOS and Windows, whose swap grows, it is what is installed.
    """
    machine = _memory.machine()
    if machine is None:
        return None
    memory = min([machine.available, *_left(LIMITS)])
    swap = min([machine.yielded, *_left(SWAP_LIMITS)])
    return min([memory + swap, *_left(JOINT_LIMITS)])


def cache_tokens(bytes_each: int, max_context: int, free: int | None = None) -> int:
    """Positions for a cache that needs so many bytes for each.

    :param free: bytes; None: :func:`free_bytes`.
    """
    free = free_bytes() if free is None else free
    fitting = int(free * SHARE) // bytes_each
    if _asked.get():
        fitting = max(fitting, min(max_context + 2 * ROOM, int(free * ASKED_SHARE) // bytes_each))
    return max(2 * ROOM, min(fitting, MOST_CONTEXTS * (max_context + ROOM)))


def cache_and_sessions(
    bytes_each: int, session_bytes: int, max_context: int, positions: int | None, free: int
) -> tuple[int, int]:
    """:func:`cache_tokens` for a model whose sessions take so many bytes whatever their length, and for how many
    sessions there is room. They get half of what one whole text leaves.

    :param positions: of the cache, where somebody has chosen them.
    """
    spare = int(free * SHARE) - (positions or max_context + ROOM) * bytes_each
    sessions = min(max(1, spare // 2 // max(1, session_bytes)), MOST_CONTEXTS)
    return positions or cache_tokens(bytes_each, max_context, free - int(sessions * session_bytes / SHARE)), sessions


@contextmanager
def context_asked_for(asked: bool) -> Iterator[None]:
    """Around the loading of a target, whichever engine calls :func:`cache_tokens` for it. If `asked`, the cache gets
    more than its usual share where one text needs that: else `--max-context` could not help where memory is short.
    """
    token = _asked.set(asked)
    try:
        yield
    finally:
        _asked.reset(token)


def _left(limits: Sequence[tuple[str, str]]) -> list[int]:
    """Bytes that each of these limits leaves, in each group around this process that has it."""
    found = [_left_in_group(group, *names) for group in folders("memory") for names in limits]
    return [each for each in found if each is not None]


def _left_in_group(folder: Path, limit: str, used: str) -> int | None:
    told = _statistics(folder)
    try:
        left = int(told.get(limit) or (folder / limit).read_text()) - int((folder / used).read_text())
    except (OSError, ValueError):
        return None  # no such group, or "max": no limit
    return max(0, left + (0 if ".swap." in used else _file_cache(told)))


def _statistics(folder: Path) -> dict[str, str]:
    try:
        return dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
    except (OSError, ValueError):
        return {}


def _file_cache(told: Mapping[str, str]) -> int:
    """Bytes of files that count as used in a group, and that the system drops where memory is wanted."""
    whole = "total_" if "total_inactive_file" in told else ""  # version 1: with the groups below
    return int(told.get(f"{whole}inactive_file", 0)) + int(told.get(f"{whole}active_file", 0))
