"""Asks a node for its status document, over a connection of its own that carries nothing else."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import trio

from dsdpmodels.disk import from_json
from dsdproto.connection import Connection, Side
from dsdproto.effects import LinkDown, LinkUp, Received
from dsdproto.errors import NodeError
from dsdproto.registry import MAX_PAYLOAD, VERSION, Feature
from dsdproto.wire.messages import Clear, Cleared, Hello, Limits, Revoked, Status, StatusRequest
from reference_nodes.about import agent
from reference_nodes.addresses import parse_address
from reference_nodes.cluster.status_view import attributed
from reference_nodes.network import tls
from reference_nodes.trust import NodeIdentity
from reference_nodes.trust.limits import certified_roles
from reference_nodes.trust.lists import from_message

SECONDS = 10.0
HEARTBEAT_MS = 5000


class StatusFailed(NodeError):
    """The node answered with something else than its status, or not at all."""

    code = "status-failed"


class OwnNode(StatusFailed):
    """The node that was asked has the identity that asks, and takes no links from itself (clause C-5)."""

    code = "own-node"


class Asker:
    """An open connection to one node. Made by :func:`open_asker`."""

    def __init__(
        self, stream: tls.Stream, connection: Connection, where: str, identity: NodeIdentity | None = None
    ) -> None:
        self._identity = identity
        self._stream = stream
        self._connection = connection
        self._where = where

    async def status(self) -> dict[str, Any]:
        """The node's document. Raises :class:`StatusFailed`."""
        self._connection.send(0, StatusRequest())
        while True:
            for event in await self._exchange():
                if isinstance(event, Received) and isinstance(event.message, Status):
                    try:
                        document = from_json(event.message.document)
                    except ValueError as error:
                        raise StatusFailed(f"{self._where} responded with invalid JSON: {error}.") from error
                    if not isinstance(document, dict):
                        raise StatusFailed(f"{self._where} responded with JSON that is not an object.")
                    return document

    async def clear_cache(self, clients: Sequence[bytes]) -> Cleared:
        """Ask the node to delete the prompts of these node ids (clause DK-9). Raises :class:`StatusFailed`."""
        if self._connection.peer is None or Feature.CLEARING not in self._connection.peer.features:
            raise StatusFailed("its version cannot clear its cache for another machine")
        self._connection.send(0, Clear(clients=b"".join(clients)))
        while True:
            for event in await self._exchange():
                if isinstance(event, Received) and isinstance(event.message, Cleared):
                    return event.message

    async def _up(self) -> None:
        while not any(isinstance(event, LinkUp) for event in await self._exchange()):
            await trio.lowlevel.checkpoint()

    async def _exchange(self) -> list[Any]:
        """Send what is due, wait for bytes, and give the events in them."""
        await self._flush()
        data = await self._stream.receive_some(1 << 16)
        events = self._connection.receive(data, trio.current_time()) if data else self._connection.eof()
        await self._flush()
        for event in events:
            if self._identity is not None and isinstance(event, Received) and isinstance(event.message, Revoked):
                self._identity.trust_store.add(from_message(event.message))
                self._identity.check_membership()
            if isinstance(event, LinkDown):
                raise StatusFailed(f"{self._where} closed the connection: {event.reason}.")
        return events

    async def _flush(self) -> None:
        if data := self._connection.data_to_send():
            await self._stream.send_all(data)


@asynccontextmanager
async def open_asker(address: str, identity: NodeIdentity, *, seconds: float = SECONDS) -> AsyncIterator[Asker]:
    """Connect to the node at ``address`` (HOST:PORT).

    Raises ConnectError, ConfigError, :class:`StatusFailed`, and TrustError if either side is revoked.
    """
    host, port = parse_address(address)
    stream = await tls.connect(host, port, identity, timeout=seconds)
    if tls.peer_node_id(stream) == identity.node_id:
        await trio.aclose_forcefully(stream)
        raise OwnNode(
            f"{address} is this machine's node. It is running, but rejects queries that use its own identity.",
            "Start it once with `dsdp up TOKEN` and a new token: that gives this machine a client identity.",
        )
    hello = Hello(
        version_min=VERSION,
        version_max=VERSION,
        node_id=identity.node_id,
        instance=os.urandom(8),
        roles=tuple(map(int, identity.asking_roles)),
        cluster=identity.cluster_id,
        features=tuple(sorted(int(feature) for feature in Feature if feature is not Feature.PLACEMENT)),
        limits=Limits(max_payload=MAX_PAYLOAD, max_channels=16, heartbeat_ms=HEARTBEAT_MS),
        models=(),
        nonce=os.urandom(16),
        agent=agent(),
    )
    connection = Connection(
        Side.DIALER,
        hello,
        tls.peer_node_id(stream),
        os.urandom(64),
        trio.current_time(),
        link=0,
        handshake_seconds=seconds,
        certified=certified_roles(tls.peer_certificate(stream)),
    )
    asker = Asker(stream, connection, address, identity)
    try:
        identity.trust_store.check(tls.peer_certificate(stream), f"the node at {address}")
        try:
            with trio.fail_after(seconds):
                await asker._up()
        except trio.TooSlowError:
            raise StatusFailed(f"{address} did not send HELLO within {seconds:g} s.") from None
        except (trio.BrokenResourceError, trio.ClosedResourceError) as fault:
            raise tls.explain(address, fault) from fault
        yield asker
        connection.close("asked and answered")
        with trio.move_on_after(1.0):
            await asker._flush()
    finally:
        await trio.aclose_forcefully(stream)


async def ask_status(address: str, identity: NodeIdentity, *, seconds: float = SECONDS) -> dict[str, Any]:
    """Return the node's document, with the ``certified_roles`` of its certificate. Raises as :func:`open_asker`."""
    async with open_asker(address, identity, seconds=seconds) as asker:
        try:
            with trio.fail_after(seconds):
                certified = certified_roles(tls.peer_certificate(asker._stream))
                return attributed(await asker.status(), tls.peer_node_id(asker._stream), certified)
        except trio.TooSlowError:
            raise StatusFailed(f"{address} did not respond within {seconds:g} s.") from None
        except (trio.BrokenResourceError, trio.ClosedResourceError) as fault:
            raise tls.explain(address, fault) from fault
