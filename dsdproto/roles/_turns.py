"""Events by which a leader schedules the drafter of its own node. They never reach the wire.

A drafter that shares cores with the target can take turns with it: it drafts one step at a time between forward passes.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Turn:
    """Limit the drafter's work on a channel of the local link."""

    channel: int
    nodes: int | None
    """draft tree nodes to expand in one step before replying with :class:`TurnDone`; 0: wait; None: run freely"""
    is_last: bool = True
    """False: the same step has further turns, so do not begin yet"""


@dataclass(frozen=True, slots=True)
class TurnDone:
    """The step is over, and its drafts, if any, have been proposed."""

    channel: int
