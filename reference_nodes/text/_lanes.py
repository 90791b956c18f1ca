"""Threads for the work that a request takes before the cluster is asked.

Trio has forty threads for everybody, and cannot end one. Here each kind of work waits in a lane of its own, so that
costly requests hold up only their like. Who is cancelled while waiting has begun nothing.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import TypeVar

from reference_nodes.text._callers import FairThreads
from reference_nodes.text._nesting import size_of
from reference_nodes.text.request import Request

Result = TypeVar("Result")
LONG_BYTES = 1 << 18
"""From here on a text belongs into :attr:`Lane.LONG`."""
THREADS = 2
"""Of each lane. They share one interpreter with the node, so more of them would only slow that down."""


class Lane(enum.Enum):
    USUAL = enum.auto()
    LONG = enum.auto()
    GRAMMAR = enum.auto()


_pools = {lane: FairThreads(THREADS) for lane in Lane}


def lane_for(size: int, grammar: bool = False) -> Lane:
    """``size``: bytes or characters that are to be read. ``grammar``: one is to be made or tried."""
    return Lane.LONG if size >= LONG_BYTES else Lane.GRAMMAR if grammar else Lane.USUAL


def size_of_request(request: Request) -> int:
    """About how many characters a chat template would get to see; the count ends at :data:`LONG_BYTES`."""
    around = request.infill and (request.infill.suffix, request.infill.files)
    return size_of((request.messages, request.prompt, around, request.tools, request.variables), LONG_BYTES)


async def in_lane(lane: Lane, work: Callable[[], Result]) -> Result:
    """Run ``work`` in a thread, when its turn has come."""
    return await _pools[lane].run(work)
