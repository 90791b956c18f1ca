"""Measure how another user's long prompt stalls chats: the longest gap between tokens, before and during prefill."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

import trio

from dsdproto.roles.client import NOBODY as NO_PREFIX_SHARING
from dsdproto.roles.client import Committed
from dsdproto.wire.messages import Contract
from reference_nodes.client import open_session
from reference_nodes.node import Node

CHATS = 8
WARM_UP_TOKENS = 8
"""Tokens that each chat generates before the long prompt is sent."""
CHAT_MAX_TOKENS = 1024
"""Token limit for each chat, high enough to outlast the long prefill."""


@dataclass(slots=True)
class StallTimes:
    """The measured times, in seconds."""

    before: float = 0.0
    """Longest gap between two tokens of a chat before the long prompt was sent."""
    during: float = 0.0
    """Longest gap from then until the long prompt's first token."""
    reading: float = 0.0
    """The long prompt's time to first token."""

    def document(self, prompt: int) -> dict[str, Any]:
        """Return this measurement's entry in the ``--json`` report."""
        return {
            "prompt_tokens": prompt,
            "chats": CHATS,
            "longest_gap_before_s": round(self.before, 3),
            "longest_gap_s": round(self.during, 3),
            "first_token_s": round(self.reading, 2),
        }


async def measure_stalls(node: Node, chats: list[Contract], long: Contract) -> StallTimes:
    """Start the chats, and send the long prompt once each has produced a few tokens.

    :param chats: contracts for :data:`CHAT_MAX_TOKENS` tokens each, so that all run until the long prefill ends.
    """
    times, prefill_started, prefill_done = StallTimes(), trio.Event(), trio.Event()
    warming_up = len(chats)

    async def chat(contract: Contract) -> None:
        nonlocal warming_up
        last, tokens = time.perf_counter(), 0
        async with open_session(node, contract, max_drafters=0, domain=NO_PREFIX_SHARING) as session:
            async for item in session:
                if not isinstance(item, Committed):
                    continue
                now = time.perf_counter()
                if prefill_started.is_set():
                    times.during = max(times.during, now - last)
                elif tokens:
                    times.before = max(times.before, now - last)
                last, tokens = now, tokens + len(item.tokens)
                if prefill_done.is_set():
                    return
                if tokens >= WARM_UP_TOKENS and tokens - len(item.tokens) < WARM_UP_TOKENS:
                    warming_up -= 1
                    if not warming_up:
                        prefill_started.set()

    async with trio.open_nursery() as nursery:
        for contract in chats:
            nursery.start_soon(chat, contract)
        await prefill_started.wait()
        begin = time.perf_counter()
        async with open_session(node, long, max_drafters=0, domain=NO_PREFIX_SHARING) as session:
            async for item in session:
                if isinstance(item, Committed):
                    break
        times.reading = time.perf_counter() - begin
        prefill_done.set()
    return times
