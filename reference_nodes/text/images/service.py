"""Encode images for peers that have no encoder (spec/encoding.md)."""

from __future__ import annotations

import logging

import trio

from dsdpmodels._vision import ImageError, ImageOutline
from dsdpmodels.base import BackendError, ModelError
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode, Role
from dsdproto.wire import messages as m
from reference_nodes.callers.caller import Caller, current_caller
from reference_nodes.network.transport import Opened
from reference_nodes.network.weights.stream import MessageStream
from reference_nodes.request_error import RequestError
from reference_nodes.running import Node
from reference_nodes.text.image_input import ImageFile, PromptImage
from reference_nodes.text.images.encoding import image_pool
from reference_nodes.text.images.messages import DETAILS, to_message
from reference_nodes.text.images.pool import MAX_QUEUED
from reference_nodes.text.models.catalogue import Catalogue
from reference_nodes.text.models.peer_requests import while_pinging
from reference_nodes.trust.limits import certified_roles

log = logging.getLogger("dsdp.images")


def serve_encoding(node: Node, catalogue: Catalogue | None = None) -> None:
    """Start to respond to ENCODE_REQUEST."""
    node.weights.encode = _EncodingService(node, catalogue or Catalogue(node)).respond


class _EncodingService:
    def __init__(self, node: Node, catalogue: Catalogue) -> None:
        self._node = node
        self._catalogue = catalogue
        self._slots = trio.CapacityLimiter(MAX_QUEUED)

    async def respond(self, stream: MessageStream, opened: Opened, request: m.EncodeRequest) -> None:
        """Raises PeerError to refuse the request, and what ``stream`` raises."""
        self._admit(opened, request)
        current_caller.set(Caller("peer", opened.node_id))
        with self._node.requests.track():
            async with self._slots:
                await stream.send(m.Ping(sequence=0))
                file = ImageFile(await stream.receive_bytes(request.size), "image", DETAILS[request.detail or 0])
                result = await while_pinging(stream, lambda: self._encode(request, file, opened.node_id))
                message = to_message(result)
                await stream.send(message)
                for tile in message.images:
                    await stream.send_bytes(tile.data or b"")

    def _admit(self, opened: Opened, request: m.EncodeRequest) -> None:
        assert opened.certificate is not None
        roles = certified_roles(opened.certificate)
        if roles is not None and Role.CLIENT not in roles:
            raise PeerError(ErrorCode.ROLE_UNSUPPORTED, "EN-1", "only a client may have images encoded")
        if self._node.requests.draining or not self._slots.available_tokens:
            raise PeerError(ErrorCode.OVERLOADED, "EN-2", "this node is busy or shutting down")
        offer = self._catalogue.offers().get(request.model)
        if offer is None or offer.vocabulary_digest != request.vocabulary_digest:
            raise _no_encoder()

    async def _encode(
        self, request: m.EncodeRequest, file: ImageFile, domain: bytes | None
    ) -> PromptImage | ImageOutline:
        pool = image_pool(self._node)
        work = pool.outline if request.detail is None else pool.encode
        try:
            target = await self._catalogue.find(request.model, load=False)
            return await work(target.vocabulary, file, domain, 0)  # Only the requester caches it (clause EN-3).
        except RequestError as error:
            if error.code == "overloaded":
                raise PeerError(ErrorCode.OVERLOADED, "EN-2", error.text) from error
            raise _no_encoder() from error
        except (ModelError, BackendError) as error:
            reason = error.reason if isinstance(error, ImageError) else "failed"
            if reason in ("invalid_image", "too_large"):
                raise PeerError(ErrorCode.CONTRACT_INVALID, "EN-2", str(error)) from error
            if reason != "failed":
                raise _no_encoder() from error
            log.warning("cannot encode an image for a peer: %s", error)  # The message may have local paths.
            raise PeerError(ErrorCode.COMPUTE_FAILED, "EN-2", "its encoder failed; see its log") from error


def _no_encoder() -> PeerError:
    return PeerError(ErrorCode.MODEL_UNAVAILABLE, "EN-2", "this node has no image encoder for that model")
