"""The pool failures that this machine has seen, and how long each keeps a machine out of pools (PL-17). No I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from dsdproto._durations import backoff
from dsdproto.registry import MAX_POOL_FAILURES
from reference_nodes.cluster.placement.machines import LayerFailure

BACKOFF_S = (120.0, 3600.0)
"""Initial and maximum seconds before another try, if the model runs without that machine. A try may pause it."""
OUTAGE_BACKOFF_S = (30.0, 300.0)
"""The same if nothing else can run the model."""


@dataclass(slots=True)
class _Entry:
    failure: LayerFailure
    count: int
    """failures of that machine in a row. A pool that fails only under load passes each trial, which resets nothing"""
    time: float
    is_active: bool = True


class PoolFailures:
    """The latest failure of each machine, and the layer ranges that the engine cannot run."""

    def __init__(self) -> None:
        self._entries: dict[object, _Entry] = {}

    @property
    def active(self) -> tuple[LayerFailure, ...]:
        """The failures to report."""
        return tuple(each.failure for each in self._entries.values() if each.is_active)

    def add(self, failure: LayerFailure, now: float) -> None:
        """Record a failure, which doubles the backoff if that machine has failed recently."""
        key = failure.layers if failure.is_unsupported else failure.node
        last = self._entries.pop(key, None)
        count = last.count + 1 if last and now < last.time + 2 * BACKOFF_S[1] else 1
        self._entries[key] = _Entry(failure, count, now)
        if len(self._entries) > MAX_POOL_FAILURES:
            del self._entries[next(iter(self._entries))]

    def expire(self, reached: Callable[[float], bool], *, has_fallback: bool) -> None:
        """End the backoffs whose time has been ``reached``."""
        for each in self._entries.values():
            wait_s = backoff(each.count, *(BACKOFF_S if has_fallback else OUTAGE_BACKOFF_S))
            if each.is_active and reached(inf if each.failure.is_unsupported else each.time + wait_s):
                each.is_active = False

    def clear(self, is_resolved: Callable[[LayerFailure], bool]) -> None:
        """End backoffs early. The next failure still counts as a repeated one."""
        for each in self._entries.values():
            each.is_active = each.is_active and not is_resolved(each.failure)
