"""Try a peer's addresses in parallel with staggered starts (RFC 8305).

Unlike in :func:`trio.open_tcp_stream`, an attempt includes authentication: on another network, the same private address
may belong to another machine.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

import trio

from dsdproto.errors import NodeError

ATTEMPT_DELAY_S = 0.25


async def first_success[Address, Result](
    addresses: Iterable[Address],
    attempt: Callable[[Address], Awaitable[Result]],
    on_error: Callable[[NodeError], object] = lambda error: None,
    discard: Callable[[Result], Awaitable[object]] | None = None,
) -> tuple[Address, Result] | None:
    """Return the first address at which ``attempt`` succeeds and its result, or None if all raise NodeError.

    Each attempt starts when the previous one has failed or run for :data:`ATTEMPT_DELAY_S`.

    :param discard: closes a result that is not returned, without waiting for the peer.
    """
    results: list[tuple[Address, Result]] = []

    async def run(address: Address, failed: trio.Event) -> None:
        try:
            results.append((address, await attempt(address)))
            nursery.cancel_scope.cancel()
        except NodeError as error:
            on_error(error)
            failed.set()

    try:
        async with trio.open_nursery() as nursery:
            for address in addresses:
                failed = trio.Event()
                nursery.start_soon(run, address, failed)
                with trio.move_on_after(ATTEMPT_DELAY_S):
                    await failed.wait()
        return results.pop(0) if results else None
    finally:
        with trio.CancelScope(shield=True):
            while discard is not None and results:
                await discard(results.pop()[1])
