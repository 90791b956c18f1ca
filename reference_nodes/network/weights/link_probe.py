"""Measure a link's round trip and bandwidth, by downloading filler from the peer's weights server (clause WT-8).

That is a connection of its own, so the probe delays no heartbeat or session.
"""

from __future__ import annotations

import logging

import trio

from dsdpmodels.files._peers import SourceFailed
from dsdproto._weights import FILLER_DIGEST
from dsdproto.registry import CHUNK_BYTES
from dsdproto.wire import messages as m
from reference_nodes.addresses import peer_address
from reference_nodes.network.link import Link
from reference_nodes.network.weights.client import Address, connect
from reference_nodes.network.weights.stream import MessageStream
from reference_nodes.trust import NodeIdentity

log = logging.getLogger("dsdp.link")

ROUND_TRIPS = 5
SIZES = (1 << 15, 1 << 17, 1 << 19, 1 << 21, 1 << 23)
"""Bytes of successive downloads. The last one counts, since the others also pay for TCP's slow start."""
MIN_TRANSFER_S = 0.1
MIN_TRANSFER_ROUND_TRIPS = 3
"""A download that takes this long, and this many round trips, is the last."""
TIMEOUT_S = 15.0


async def probe_link(link: Link, identity: NodeIdentity) -> tuple[float, float | None]:
    """Return a link's round trip in seconds, and the bytes per second that this machine can receive on it.

    The second is None if the peer cannot be dialed, or does not answer probes.
    """
    host = link.address.rpartition(":")[0]
    same_route = [link.address] if link.dialer else [x for x in link.listens if x.rpartition(":")[0] == host]
    if address := next(filter(None, map(peer_address, same_route or link.listens)), None):
        try:
            # The node's own event loop would add its other work to the times.
            return await trio.to_thread.run_sync(trio.run, _probe, identity, address, abandon_on_cancel=True)
        except (SourceFailed, trio.TooSlowError) as error:
            log.info("cannot measure the link to %s: %r", link.address, error)
    return link.distance, None


async def _probe(identity: NodeIdentity, address: Address) -> tuple[float, float]:
    with trio.fail_after(TIMEOUT_S):
        async with connect(identity, address) as (_, stream):
            return await _measure(stream)


async def _measure(stream: MessageStream) -> tuple[float, float]:
    rtt_s = min([await _download(stream, 1) for _ in range(ROUND_TRIPS)])
    for size in SIZES:
        seconds = await _download(stream, size)
        if seconds - rtt_s > max(MIN_TRANSFER_S, MIN_TRANSFER_ROUND_TRIPS * rtt_s):
            break
    return rtt_s, size / max(seconds - rtt_s, seconds / 2)


async def _download(stream: MessageStream, size: int) -> float:
    """Return the seconds that it takes to request and receive ``size`` bytes."""
    start = trio.current_time()
    lengths = [min(CHUNK_BYTES, size - offset) for offset in range(0, size, CHUNK_BYTES)]
    for length in lengths:
        await stream.send(m.RangeRequest(model="", digest=FILLER_DIGEST, offset=0, length=length))
    for length in lengths:
        response = await stream.receive(m.Range, m.Error)
        if isinstance(response, m.Error) or len(response.data) != length:
            raise SourceFailed("it does not answer probes")
    return trio.current_time() - start
