"""Requests that one node computes for another on a `dsdp-weights/1` connection (spec/encoding.md)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from itertools import count

import trio

from dsdpmodels.files._peers import SourceFailed
from dsdproto.wire.messages import Ping
from reference_nodes.errors import first_fault
from reference_nodes.network import tls
from reference_nodes.network.link import Link
from reference_nodes.network.weights.client import connect
from reference_nodes.network.weights.stream import MessageStream
from reference_nodes.running import Node
from reference_nodes.text.models.peer_access import addresses_of

PING_INTERVAL_S = 10.0
POLL_INTERVAL_S = 0.2
REQUEST_TIMEOUT_S = 900.0


async def ask_peer[T](node: Node, link: Link, exchange: Callable[[MessageStream], Awaitable[T]]) -> T:
    """Run ``exchange`` on a new connection to a linked peer.

    Raises SourceFailed, also on timeout and when the link ends, whose heartbeats notice a frozen peer much sooner.
    """

    async def watch() -> None:
        while link.up and not scope.cancel_called:
            await trio.sleep(POLL_INTERVAL_S)
        scope.cancel()

    with trio.move_on_after(REQUEST_TIMEOUT_S) as scope:
        node.nursery.start_soon(watch)
        try:
            return await _connect_and_run(node, link, exchange)
        finally:
            scope.cancel()
    raise SourceFailed(link.reason or "it timed out")


async def _connect_and_run[T](node: Node, link: Link, exchange: Callable[[MessageStream], Awaitable[T]]) -> T:
    assert node.identity is not None
    reached = False
    for address in addresses_of(node, link):
        try:
            async with connect(node.identity, address) as (connection, stream):
                if reached := tls.peer_node_id(connection) == link.peer_id:
                    return await exchange(stream)
        except SourceFailed:
            if reached:
                raise
    raise SourceFailed("it cannot be reached")


async def while_pinging[T](stream: MessageStream, work: Callable[[], Awaitable[T]]) -> T:
    """Return the result of ``work``, and meanwhile tell the peer that it continues."""

    async def ping() -> None:
        for sequence in count(1):
            with trio.move_on_after(PING_INTERVAL_S):
                return await done.wait()
            await stream.send(Ping(sequence=sequence))

    done = trio.Event()
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ping)
            result = await work()
            done.set()
    except ExceptionGroup as group:
        raise first_fault(group) from None
    return result
