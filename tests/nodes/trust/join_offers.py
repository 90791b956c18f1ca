"""Offer a join token on loopback."""

from __future__ import annotations

from contextlib import asynccontextmanager

import trio
import trio.testing

from reference_nodes.joining.join import JoinError, offer

HOST = "127.0.0.1"
TIMEOUT_S = 30
"""seconds until a test gives up; no outcome depends on it"""


@asynccontextmanager
async def open_join_offer(cluster, *, used=True, **options):
    """Run :func:`offer`, and yield its token and a container for the outcome. `used` means that one is expected."""
    outcome: list = []
    send, receive = trio.open_memory_channel(1)

    async def run():
        try:
            outcome.append(await offer(cluster, [HOST], on_token=send.send_nowait, **options))
        except JoinError as fault:
            outcome.append(fault)

    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            yield await receive.receive(), outcome
            # Without an admission or a final rejection, the offer would stay open.
            if used and not outcome:
                with trio.move_on_after(5):
                    while not outcome:
                        await trio.testing.wait_all_tasks_blocked(0.001)
            nursery.cancel_scope.cancel()
