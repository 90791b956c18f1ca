"""Serve the files of shared models to peers."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import trio
from cryptography import x509

from dsdpmodels.base import BackendError, ModelError
from dsdproto._weights import FILLER_DIGEST, is_weight_file, may_fetch_weights
from dsdproto.errors import PeerError
from dsdproto.registry import CHUNK_BYTES, ErrorCode, Role
from dsdproto.wire import messages as m
from reference_nodes.network.log_once import LogOnce
from reference_nodes.network.transport import Opened
from reference_nodes.network.weights.stream import STREAM_ERRORS, MessageStream
from reference_nodes.trust.limits import certified_roles

log = logging.getLogger("dsdp.weights")

MAX_CONNECTIONS_PER_PEER = 8
INDEX_WAIT_S = 2.0
"""Seconds that a request waits for files to be hashed. Hashing continues after it has been refused."""
GRANT_TTL_S = 10.0
"""Seconds after which a connection checks again that its model is still shared."""
BUSY_BYTES_PER_S = 4e6
"""The total sending rate while the cluster is generating a response (clause WT-7)."""
BUSY_PAUSE_FACTOR = 3.0
"""Meanwhile, a connection also rests this many times as long as it took to send, which leaves a slow link free."""
MAX_PAUSE_S = 10.0
"""Well below the fetcher's timeout for a message."""
BUSY_HASHED_BYTES_PER_S = 50e6


@dataclass(frozen=True, slots=True)
class SharedModel:
    """A model that this node shares. ``files`` maps the names in its manifest to local files."""

    name: str
    files: Mapping[str, Path]
    is_target: bool


@dataclass(slots=True)
class _Grant:
    """What one peer may fetch of one model."""

    manifest: m.Manifest = field(default_factory=lambda: m.Manifest(model="", files=()))
    blobs: dict[bytes, Path | bytes] = field(default_factory=dict)
    expires: float = 0.0


class WeightsServer:
    """Serves a node's `dsdp-weights/1` connections. It shares nothing until ``lookup`` is set."""

    def __init__(self) -> None:
        self.lookup: Callable[[str], SharedModel | None] = lambda name: None
        """returns the shared model with a peer's name for it; called in a worker thread"""
        self.is_busy: Callable[[], bool] = lambda: False
        """returns whether the cluster is generating a response"""
        self.encode: Callable[[MessageStream, Opened, m.EncodeRequest], Awaitable[None]] | None = None
        """responds to a request to encode an image"""
        self.embed: Callable[[MessageStream, Collection[Role] | None, m.EmbedRequest], Awaitable[None]] | None = None
        """responds to a request for embeddings, from a peer with these certified roles"""
        self.endpoints: Callable[[], tuple[m.Endpoint, ...]] = tuple
        """returns where this node listens"""
        self._busy = False
        self._connected: dict[trio.CancelScope, Opened] = {}
        self._throttle = trio.Lock()
        self._log_once = LogOnce(log)

    async def serve(self, opened: Opened, is_revoked: Callable[[x509.Certificate], bool]) -> None:
        """Respond to requests until the connection ends, and close it."""
        stream = MessageStream(opened.stream)
        scope = trio.CancelScope()
        self._connected[scope] = opened
        try:
            with scope, suppress(*STREAM_ERRORS, OSError):
                try:
                    await self._respond(stream, opened, is_revoked)
                except PeerError as error:
                    await stream.send(error.reply)
        except Exception:  # Even a peer that triggers a bug must end only its own connection.
            log.exception("internal error while sending a model to %s", opened.name)
        finally:
            del self._connected[scope]
            await opened.discard()

    def close_revoked(self, is_revoked: Callable[[x509.Certificate], bool]) -> None:
        """Close the connections of revoked peers, even idle ones (clause J-13)."""
        for scope, opened in self._connected.items():
            if opened.certificate is not None and is_revoked(opened.certificate):
                scope.cancel()

    async def _respond(
        self, stream: MessageStream, opened: Opened, is_revoked: Callable[[x509.Certificate], bool]
    ) -> None:
        certificate = opened.certificate
        assert certificate is not None
        if sum(each.node_id == opened.node_id for each in self._connected.values()) > MAX_CONNECTIONS_PER_PEER:
            raise PeerError(ErrorCode.OVERLOADED, "WT-2", "too many connections from this node")
        grant = _Grant()
        offered = [kind for kind, serve in ((m.EncodeRequest, self.encode), (m.EmbedRequest, self.embed)) if serve]
        while True:
            request = await stream.receive(m.ManifestRequest, m.RangeRequest, m.Error, *offered)
            if isinstance(request, m.Error) or is_revoked(certificate):
                return
            if isinstance(request, m.EncodeRequest) and self.encode is not None:
                await self.encode(stream, opened, request)
                continue
            if isinstance(request, m.EmbedRequest) and self.embed is not None:
                await self.embed(stream, certified_roles(certificate), request)
                continue
            self._busy = self.is_busy()
            if isinstance(request, m.ManifestRequest):
                grant = await self._authorize(certificate, request.model, bool(request.weights))
                await stream.send(replace(grant.manifest, endpoints=self.endpoints()))
                continue
            if request.digest == FILLER_DIGEST and certified_roles(certificate) is None:
                await stream.send(m.Range(data=bytes(request.length)))
                continue
            if request.model != grant.manifest.model or trio.current_time() > grant.expires:
                # Requests for the tokenizer must not wait for the weights to be hashed.
                grant = await self._authorize(certificate, request.model, False)
            if request.digest not in grant.blobs:
                grant = await self._authorize(certificate, request.model, True)
            data = await trio.to_thread.run_sync(_read, grant.blobs.get(request.digest, b""), request)
            if len(data) != request.length:
                raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "WT-4", "the model has no such range for this node")
            if self._busy:
                async with self._throttle:
                    await trio.sleep(len(data) / BUSY_BYTES_PER_S)
            begin = trio.current_time()
            await stream.send(m.Range(data=data))
            if self._busy:
                await trio.sleep(min(BUSY_PAUSE_FACTOR * (trio.current_time() - begin), MAX_PAUSE_S))

    async def _authorize(self, certificate: x509.Certificate, name: str, weights: bool) -> _Grant:
        try:
            if model := await trio.to_thread.run_sync(self.lookup, name, abandon_on_cancel=True):
                allowed = may_fetch_weights(certified_roles(certificate), target=model.is_target)
                return await self._index(model, weights and allowed)
        except (ModelError, BackendError, OSError) as error:  # The message may have local paths, so it stays here.
            self._log_once(logging.WARNING, f"cannot share a model: {error}", "")
        raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "WT-2", "this node does not share that model")

    async def _index(self, model: SharedModel, weights: bool) -> _Grant:
        def index() -> list[tuple[m.ManifestEntry, bytes]]:
            from dsdpmodels.files._peers import index_file

            names = [name for name in model.files if weights or not is_weight_file(name)]
            return [index_file(name, model.files[name], self._pause_hashing) for name in names]

        with trio.move_on_after(INDEX_WAIT_S), suppress(TimeoutError):
            indexed = await trio.to_thread.run_sync(index, abandon_on_cancel=True)
            grant = _Grant(m.Manifest(model=model.name, files=tuple(entry for entry, _ in indexed)))
            grant.expires = trio.current_time() + GRANT_TTL_S
            for entry, chunks in indexed:
                grant.blobs[entry.digest] = model.files[entry.name]
                grant.blobs[entry.chunks] = chunks
            return grant
        raise PeerError(ErrorCode.OVERLOADED, "WT-2", "this node is still hashing the model's files")

    def _pause_hashing(self) -> None:
        if self._busy:
            time.sleep(CHUNK_BYTES / BUSY_HASHED_BYTES_PER_S)


def _read(blob: Path | bytes, request: m.RangeRequest) -> bytes:
    if isinstance(blob, bytes):
        return blob[request.offset : request.offset + request.length]
    with blob.open("rb") as file:
        file.seek(request.offset)
        return file.read(request.length)
