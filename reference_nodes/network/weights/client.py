"""Request manifests and ranges from peers, for the model store.

Downloads block a worker thread. Each call runs its own event loop there, so bulk data never passes the node's loop.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from itertools import islice
from math import inf
from time import monotonic
from typing import NamedTuple

import trio

from dsdpmodels.files._peers import Source, SourceFailed
from dsdproto._durations import backoff
from dsdproto.errors import NodeError, PeerError
from dsdproto.registry import ALPN_WEIGHTS, ErrorCode, Medium
from dsdproto.wire import messages as m
from reference_nodes.addresses import DNS_PREFIX, address_text, peer_address
from reference_nodes.network import tls
from reference_nodes.network.interfaces import Interface, is_loopback
from reference_nodes.network.routes import Route, RouteTable, dialable
from reference_nodes.network.weights.stream import STREAM_ERRORS, MessageStream
from reference_nodes.paths import DEFAULT_NAME
from reference_nodes.trust import NodeIdentity
from reference_nodes.trust.limits import certified_roles

log = logging.getLogger("dsdp.weights")

CONNECT_TIMEOUT_S = 5.0
STRAGGLER_WAIT_S = 0.5
"""Seconds to wait for addresses that have not connected, once a trusted peer has sent a manifest."""
WINDOW = 16
"""Outstanding range requests. 8 MiB fill a gigabit link with a round trip of 60 ms."""
EXPECTED_RATES = {Medium.WIRELESS: 20e6, Medium.TUNNEL: 10e6}
"""Bytes per second that are assumed of a route if there is a better one. It is tried only if that one is slower."""
MIN_RECHECK_S = 2.0
MAX_RECHECK_S = 30.0
"""Bounds of the seconds after which a running download asks its source for new endpoints."""

Address = tuple[str, int]
OnData = Callable[[m.RangeRequest, bytes], None]


def find_sources(
    identity: NodeIdentity,
    addresses: Iterable[Address],
    request: m.ManifestRequest,
    names: Mapping[bytes, str] | None = None,
) -> list[Source]:
    """Ask all addresses at once, and return every route to a peer that shares the model, best first. Blocks.

    :param names: the machine names that are known, by node id.
    """
    return _SourceFinder(identity, request, names or {}).find(addresses)


class _Response(NamedTuple):
    address: Address
    node_id: bytes
    name: str
    trusted: bool
    manifest: m.Manifest | None

    @property
    def endpoints(self) -> tuple[m.Endpoint, ...]:
        """Where else the peer listens. A restricted peer must not make this machine dial other hosts (PL-15)."""
        is_remote = not is_loopback(self.address[0])  # Loopback may be a tunnel to another machine.
        return self.manifest.endpoints if self.manifest and self.trusted and is_remote else ()


class _SourceFinder:
    """Finds the routes for one model. The download compares their throughput."""

    def __init__(self, identity: NodeIdentity, request: m.ManifestRequest, names: Mapping[bytes, str]) -> None:
        self._identity = identity
        self._request = request
        self._names = names
        self._asked: set[Address] = set()
        self._routes: dict[tuple[bytes, str, str], Route] = {}
        self._interfaces: Sequence[Interface] = ()
        self._found_at = monotonic()
        self._num_checks = 1

    def find(self, addresses: Iterable[Address], current: Route | None = None) -> list[Source]:
        """Return the new routes at these addresses and at the peers' other endpoints, best first.

        :param current: the route in use. An endpoint that was tried before is tried again only if it is better.
        """
        table = RouteTable()
        responses = trio.run(self._ask_all, addresses, table, current)
        routes = {each: table.route(each.address[0], each.endpoints) for each in responses}
        found = {}
        for response in sorted(routes, key=lambda each: routes[each].cost):
            route = routes[response]
            host = response.address[0]
            # An interface often has several IPv6 addresses, and only one IPv4 address.
            key = response.node_id, route.interface, "" if ":" in host or route.medium is Medium.LOCAL else host
            if key not in self._routes:
                self._routes[key] = found[response] = route
        self._interfaces = table.interfaces if any(each.endpoints for each in responses) else self._interfaces
        self._found_at = monotonic()
        return [self._source(response, route) for response, route in found.items()]

    def _source(self, response: _Response, route: Route) -> Source:
        is_best = route.cost == min(each.cost for each in self._routes.values())
        expected_rate = inf if is_best else EXPECTED_RATES.get(route.medium, inf)
        read = partial(_read, self._identity, response.address)
        find_new_routes = partial(self._find_new_routes, response.address, route) if response.endpoints else list
        return Source(response.name, response.trusted, response.manifest, read, expected_rate, find_new_routes)

    def _find_new_routes(self, address: Address, current: Route) -> list[Source]:
        if RouteTable().interfaces != self._interfaces:
            self._num_checks = 1  # The other end of a new cable may get its address later.
        elif monotonic() < self._found_at + backoff(self._num_checks, MIN_RECHECK_S, MAX_RECHECK_S):
            return []
        else:
            self._num_checks += 1
        return self.find([address], current)

    async def _ask_all(self, addresses: Iterable[Address], table: RouteTable, current: Route | None) -> list[_Response]:
        responses: list[_Response] = []
        scopes: dict[Address, trio.CancelScope] = {}
        connected: set[Address] = set()

        def start(address: Address) -> None:
            if address not in scopes:
                scopes[address] = trio.CancelScope()
                self._asked.add(address)
                nursery.start_soon(ask, address)

        async def ask(address: Address) -> None:
            try:
                with scopes[address] as scope:
                    async with connect(self._identity, address) as (connection, stream):
                        connected.add(address)
                        scope.deadline = inf
                        await stream.send(self._request)
                        if response := self._parse(address, connection, await stream.receive(m.Manifest, m.Error)):
                            add(response)
            except SourceFailed as error:
                log.info("cannot ask %s:%d for %s: %s", *address, self._request.model, error)

        def add(response: _Response) -> None:
            responses.append(response)
            others = dialable([each.address for each in response.endpoints], address_text(*response.address))
            for other in filter(None, map(peer_address, others)):
                is_better = current is not None and table.route(other[0], response.endpoints).cost < current.cost
                if is_better or other not in self._asked:
                    start(other)
            for address in scopes.keys() - connected if response.trusted and response.manifest else ():
                scopes[address].deadline = trio.current_time() + STRAGGLER_WAIT_S

        async with trio.open_nursery() as nursery:
            for address in addresses:
                start(address)
        return responses

    def _parse(self, address: Address, connection: tls.Stream, reply: m.Manifest | m.Error) -> _Response | None:
        node_id = tls.peer_node_id(connection)
        if node_id == self._identity.node_id or (isinstance(reply, m.Error) and reply.code != ErrorCode.OVERLOADED):
            return None
        name = self._names.get(node_id) or tls.peer_called(connection)
        return _Response(
            address,
            node_id,
            address[0].removeprefix(DNS_PREFIX) if name == DEFAULT_NAME else name,
            certified_roles(tls.peer_certificate(connection)) is None,
            reply if isinstance(reply, m.Manifest) else None,
        )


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
