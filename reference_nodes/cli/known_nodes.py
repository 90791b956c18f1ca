"""Query nodes at their saved addresses, for ``status`` and ``doctor``. Stale addresses are ignored silently."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any

import trio

from dsdproto.errors import NodeError
from reference_nodes.addresses import parse_address
from reference_nodes.cli.asking import ask_status
from reference_nodes.cluster.status_view import StatusView, knows_cluster
from reference_nodes.network import tls
from reference_nodes.network.known_addresses import local_addresses_and_interfaces
from reference_nodes.trust import NodeIdentity

Documents = list[dict[str, Any]]
MIN_BROWSE_S = 0.2
"""An mDNS responder delays its answer by up to 120 ms (RFC 6762, section 6)."""


async def with_known(
    identity: NodeIdentity, announced: Callable[[trio.CancelScope], Awaitable[Documents]], seconds: float
) -> Documents:
    """Return the status documents from ``announced``, plus those of other nodes that respond at a saved address.

    :param announced: browses in the given scope, which ends early if the nodes that responded miss no peer.
    :param seconds: timeout for browsing, and for each step of one query. They all run concurrently.
    """
    began = trio.current_time()
    browsing = trio.move_on_at(began + seconds)
    answers: dict[str, dict[str, Any]] = {}

    async def query(address: str, queries: trio.CancelScope) -> None:
        with suppress(NodeError):
            document = await ask_status(address, identity, seconds=seconds)
            if node := StatusView(document)["node"].text:
                answers.setdefault(node, {"asked_at": address, **document})
                cluster_views = [view for view in map(StatusView, answers.values()) if knows_cluster(view)]
                if cluster_views and all(_linked(each) <= answers.keys() for each in cluster_views):
                    queries.cancel()  # the other addresses are stale, or lead to the same nodes
                    if not any(each["dialing"] for each in cluster_views):
                        browsing.deadline = began + MIN_BROWSE_S

    async def query_all() -> None:
        async with trio.open_nursery() as queries:
            for address in local_addresses_and_interfaces(identity)[0]:
                queries.start_soon(query, address, queries.cancel_scope)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(query_all)
        found = await announced(browsing)
    more = [each for node, each in answers.items() if all(other.get("node") != node for other in found)]
    return sorted(found + more, key=lambda each: str(each["asked_at"]))


def _linked(document: StatusView) -> set[str]:
    """Return the IDs of a node's peers, except those that are only clients."""
    return {link["node"].text for link in document["links"] if link["roles"].value != ["client"]}


@asynccontextmanager
async def probe_addresses(
    addresses: Iterable[str], identity: NodeIdentity
) -> AsyncIterator[dict[bytes, tuple[str, int]]]:
    """Probe all addresses while the block runs. Yields a dict that fills with (host, port) by node ID."""
    found: dict[bytes, tuple[str, int]] = {}

    async def probe(host: str, port: int) -> None:
        with suppress(NodeError):
            stream = await tls.connect(host, port, identity)
            found.setdefault(tls.peer_node_id(stream), (host, port))
            await trio.aclose_forcefully(stream)

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(probe, *parse_address(address))
        yield found
        nursery.cancel_scope.cancel()
