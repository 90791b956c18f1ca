"""Request manifests and ranges from peers, for the model store.

Downloads block a worker thread. Each call runs its own event loop there, so bulk data never passes the node's loop.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice

import trio

from dsdpmodels.files._peers import Source, SourceFailed
from dsdproto.errors import NodeError, PeerError
from dsdproto.registry import ALPN_WEIGHTS, ErrorCode
from dsdproto.wire import messages as m
from reference_nodes.addresses import DNS_PREFIX
from reference_nodes.network import tls
from reference_nodes.network._weights._stream import STREAM_ERRORS, MessageStream
from reference_nodes.paths import DEFAULT_NAME
from reference_nodes.trust import NodeIdentity
from reference_nodes.trust._limits import certified_roles

log = logging.getLogger("dsdp.weights")

CONNECT_TIMEOUT_S = 5.0
STRAGGLER_WAIT_S = 0.5
"""Seconds to wait for addresses that have not connected, once a trusted peer has sent a manifest."""
WINDOW = 16
"""Outstanding range requests. 8 MiB fill a gigabit link with a round trip of 60 ms."""

Address = tuple[str, int]
OnData = Callable[[m.RangeRequest, bytes], None]


def find_sources(
    identity: NodeIdentity,
    addresses: Iterable[Address],
    request: m.ManifestRequest,
    names: Mapping[bytes, str] | None = None,
) -> list[Source]:
    """Ask all addresses at once, and return the peers that share the model, quickest first. Blocks.

    :param names: the machine names that are known, by node id.
    """
    sources: dict[bytes, Source] = {}
    dialing = {address: trio.CancelScope() for address in addresses}

    async def ask(address: Address) -> None:
        try:
            with dialing[address] as scope:
                async with connect(identity, address) as (connection, stream):
                    dialing.pop(address)
                    scope.deadline = float("inf")
                    await stream.send(request)
                    add(address, connection, await stream.receive(m.Manifest, m.Error))
        except SourceFailed as error:
            log.info("cannot ask %s:%d for %s: %s", *address, request.model, error)

    def add(address: Address, connection: tls.Stream, response: m.Manifest | m.Error) -> None:
        node_id = tls.peer_node_id(connection)
        if node_id == identity.node_id or (isinstance(response, m.Error) and response.code != ErrorCode.OVERLOADED):
            return
        manifest = response if isinstance(response, m.Manifest) else None
        trusted = certified_roles(tls.peer_certificate(connection)) is None
        read = partial(_read, identity, address)
        name = (names or {}).get(node_id) or tls.peer_called(connection)
        name = address[0].removeprefix(DNS_PREFIX) if name == DEFAULT_NAME else name
        sources.setdefault(node_id, Source(name, trusted, manifest, read))
        for scope in dialing.values() if trusted and manifest else ():
            scope.deadline = trio.current_time() + STRAGGLER_WAIT_S

    async def ask_all() -> None:
        async with trio.open_nursery() as nursery:
            for address in dialing:
                nursery.start_soon(ask, address)

    trio.run(ask_all)
    return list(sources.values())


def _read(identity: NodeIdentity, address: Address, requests: Iterable[m.RangeRequest], on_data: OnData) -> None:
    """Implement `Source.read`. A second thread verifies and writes each chunk while the next one arrives."""
    with ThreadPoolExecutor(1) as pool:
        previous = pool.submit(lambda: None)

        def hand_over(request: m.RangeRequest, data: bytes) -> None:
            nonlocal previous
            previous.result()
            previous = pool.submit(on_data, request, data)

        try:
            trio.run(_pull, identity, address, requests, hand_over)
        finally:
            previous.result()


async def _pull(identity: NodeIdentity, address: Address, requests: Iterable[m.RangeRequest], on_data: OnData) -> None:
    unsent = iter(requests)
    pending: deque[m.RangeRequest] = deque()
    async with connect(identity, address) as (_, stream):
        while True:
            for request in islice(unsent, WINDOW - len(pending)):
                pending.append(request)
                await stream.send(request)
            if not pending:
                return
            response = await stream.receive(m.Range, m.Error)
            if isinstance(response, m.Error):
                raise SourceFailed(response.text)
            on_data(pending.popleft(), response.data)


@asynccontextmanager
async def connect(identity: NodeIdentity, address: Address) -> AsyncIterator[tuple[tls.Stream, MessageStream]]:
    """Yield a connection to a peer that is not revoked. Raises SourceFailed for any fault of the peer or the link."""
    host, port = address
    try:
        connection = await tls.connect(
            host.removeprefix(DNS_PREFIX), port, identity, timeout=CONNECT_TIMEOUT_S, alpn=ALPN_WEIGHTS
        )
    except NodeError as error:
        raise SourceFailed(str(error)) from error
    try:
        if identity.trust_store.is_revoked(tls.peer_certificate(connection)):
            raise SourceFailed("its certificate is revoked")
        yield connection, MessageStream(connection)
    except PeerError as error:
        raise SourceFailed(str(error)) from error
    except STREAM_ERRORS as error:
        raise SourceFailed("the connection was lost or timed out") from error
    finally:
        await trio.aclose_forcefully(connection)
