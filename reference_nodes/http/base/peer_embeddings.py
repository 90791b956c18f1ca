"""Compute embeddings on the machine that has the model, for the machine that got the request (clause EN-4)."""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from itertools import accumulate, pairwise

import numpy as np
import trio

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.embedding import Embeddings, InputError
from dsdpmodels.files._model_name import ModelName
from dsdpmodels.files._peers import SourceFailed
from dsdproto.errors import PeerError
from dsdproto.registry import MAX_EMBED_BYTES, ErrorCode, ModelState, Role
from dsdproto.wire import messages as m
from reference_nodes.http.base.embedding_pool import EmbeddingPool
from reference_nodes.local.terminal_output import plain
from reference_nodes.network.link import Link
from reference_nodes.network.weights.stream import MessageStream
from reference_nodes.running import Node
from reference_nodes.text.models.peer_requests import ask_peer, while_pinging

log = logging.getLogger("dsdp.embeddings")

MAX_CONCURRENT = 2
"""With the requests for images, this stays within a peer's limit of connections."""


class PeerEmbeddings:
    """Sends a node's embedding requests to its peers, and responds to theirs."""

    def __init__(self, node: Node, pool: EmbeddingPool) -> None:
        self._node, self._pool = node, pool
        self._slots = trio.Semaphore(MAX_CONCURRENT)

    def models(self) -> dict[str, list[Link]]:
        """Return the members that have each embedding model. The order is stable, because engines differ slightly."""
        found: dict[str, list[Link]] = {}
        for link in sorted(self._node.links_to(), key=lambda each: (self._node.is_draining(each), each.peer_id)):
            report = self._node.reports.of(link)
            for model in report.node.models if report and report.node else ():
                if model.state == ModelState.EMBEDDING:
                    found.setdefault(model.name, []).append(link)
        return found

    def find(self, name: str) -> str | None:
        """Return the full name of the peers' embedding model that a request means, or None."""
        return ModelName.parse(name).select(self.models())

    async def embed(self, name: str, texts: Sequence[str], truncate: bool) -> Embeddings:
        """Embed at least one text on the first peer that succeeds. Raises InputError and ModelError."""
        encoded = [text.encode(errors="replace") for text in texts]
        if sum(map(len, encoded)) > MAX_EMBED_BYTES:
            raise ModelError(f"{name} is on another machine, which takes {MAX_EMBED_BYTES:,} bytes of text at a time")
        request = m.EmbedRequest(model=name, lengths=tuple(map(len, encoded)), truncate=int(truncate))
        failure = "it is disconnected"
        async with self._slots:
            for link in self.models().get(name, ()):
                try:
                    result = await ask_peer(self._node, link, lambda x: _exchange(x, request, b"".join(encoded)))
                except SourceFailed as error:
                    failure = plain(str(error)) or failure
                    continue
                if isinstance(result, InputError):
                    raise result
                return result
        raise ModelError(f"The machine that has {name} did not respond: {failure.rstrip('.')}. Try again.")

    async def respond(self, stream: MessageStream, roles: Collection[Role] | None, request: m.EmbedRequest) -> None:
        """Respond to a peer with these certified roles. Raises PeerError to refuse, and what ``stream`` raises."""
        if roles is not None and Role.CLIENT not in roles:
            raise PeerError(ErrorCode.ROLE_UNSUPPORTED, "EN-4", "only a client may request embeddings")
        if not request.lengths or sum(request.lengths) > MAX_EMBED_BYTES:
            raise PeerError(ErrorCode.MESSAGE_INVALID, "EN-4", "the request has no texts, or too many bytes")
        if self._node.requests.draining:
            raise PeerError(ErrorCode.OVERLOADED, "EN-4", "this node is shutting down")
        with self._node.requests.track():
            model = await self._pool.find(request.model)
            if model is None or model.name != request.model:
                raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "EN-4", "this node has no such embedding model")
            await stream.send(m.Ping(sequence=0))
            data = await stream.receive_bytes(sum(request.lengths))
            texts = [data[a:b].decode(errors="replace") for a, b in pairwise(accumulate(request.lengths, initial=0))]
            try:
                result = await while_pinging(stream, lambda: self._pool.embed(model, texts, bool(request.truncate)))
            except InputError as error:
                await stream.send(m.Vectors(width=error.max_tokens, tokens=error.num_tokens, refused=error.index))
                return
            except (ModelError, BackendError, OSError) as error:
                log.warning("cannot compute embeddings for a peer: %s", error)  # The message may have local paths.
                raise PeerError(ErrorCode.COMPUTE_FAILED, "EN-4", "its model failed; see its log") from error
            normalize = None if result.normalize is None else int(result.normalize)
            await stream.send(m.Vectors(width=result.vectors.shape[1], tokens=result.num_tokens, normalize=normalize))
            await stream.send_bytes(result.vectors.astype("<f4").tobytes())


async def _exchange(stream: MessageStream, request: m.EmbedRequest, data: bytes) -> Embeddings | InputError:
    await stream.send(request)
    response = await stream.receive(m.Ping, m.Error)
    if isinstance(response, m.Ping):
        await stream.send_bytes(data)
    while isinstance(response, m.Ping):
        response = await stream.receive(m.Vectors, m.Ping, m.Error)
    if isinstance(response, m.Error):
        raise SourceFailed(response.text)
    if response.refused is not None:
        return InputError(response.refused, response.tokens, response.width)
    if response.width > m.U16:
        raise SourceFailed("its vectors are too wide")
    rows = await stream.receive_bytes(4 * response.width * len(request.lengths))
    normalize = None if response.normalize is None else bool(response.normalize)
    return Embeddings(np.frombuffer(rows, "<f4").reshape(-1, response.width), response.tokens or 0, normalize)
