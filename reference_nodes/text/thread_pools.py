"""Thread pools for preparing requests, such as tokenizing prompts and compiling grammars.

Trio shares 40 threads between all tasks and cannot interrupt one. Each kind of work therefore has its own pool,
so that expensive requests delay only each other. Work that is cancelled while queued never starts.
"""

from __future__ import annotations

import enum
from collections.abc import Callable

from reference_nodes.callers.shares import FairThreads
from reference_nodes.text.request import Request
from reference_nodes.text.schema.nesting import size_of

LONG_BYTES = 1 << 18
"""Minimum input size for :attr:`Pool.LONG`."""
THREADS = 2
"""Threads per pool. They share the interpreter with the node, so more would only slow the node down."""


class Pool(enum.Enum):
    USUAL = enum.auto()
    LONG = enum.auto()
    GRAMMAR = enum.auto()


_pools = {pool: FairThreads(THREADS) for pool in Pool}


def pool_for(size: int, grammar: bool = False) -> Pool:
    """Choose a pool for ``size`` bytes or characters of input. ``grammar``: the work builds or checks a grammar."""
    return Pool.LONG if size >= LONG_BYTES else Pool.GRAMMAR if grammar else Pool.USUAL


def size_of_request(request: Request) -> int:
    """Estimate the characters that the chat template would process. Counting stops at :data:`LONG_BYTES`."""
    infill = request.infill and (request.infill.suffix, request.infill.files)
    prefix = request.prefix and (request.prefix.text, request.prefix.reasoning)
    return size_of((request.messages, request.prompt, infill, prefix, request.tools, request.variables), LONG_BYTES)


async def run_in_pool[Result](pool: Pool, work: Callable[[], Result]) -> Result:
    """Run ``work`` in one of the pool's threads, and return its result."""
    return await _pools[pool].run(work)
