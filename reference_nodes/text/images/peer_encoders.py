"""Have another machine encode an image that this one cannot (spec/encoding.md)."""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import replace
from functools import partial

import trio

from dsdpmodels._vision import Detail, ImageError, ImageOutline
from dsdpmodels.files._peers import SourceFailed
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire import messages as m
from reference_nodes.cluster.availability import Need
from reference_nodes.local.terminal_output import plain
from reference_nodes.network.link import Link
from reference_nodes.network.weights.stream import MessageStream
from reference_nodes.recovery.loop import Recovery
from reference_nodes.request_error import RequestError
from reference_nodes.running import Node
from reference_nodes.text.image_input import PromptImage
from reference_nodes.text.images.messages import DETAILS, check_rows, check_tiles, read_outline
from reference_nodes.text.models.peer_access import addresses_of
from reference_nodes.text.models.peer_requests import ask_peer
from reference_nodes.text.models.reload import reload_model
from reference_nodes.text.vocabulary import Vocabulary

log = logging.getLogger("dsdp.images")

MAX_CONCURRENT = 3
"""For layouts, and again for rows. Together they stay below a peer's limit of connections."""
RELINK_TIMEOUT_S = 10.0
"""Seconds for a lost encoder to come back. It may be this machine that was asleep."""

_Result = PromptImage | ImageOutline


def encoding_peers(node: Node, model: str) -> list[Link]:
    """Return the peers that offer to encode, and may see a prompt for ``model`` (clause EN-1).

    Its verifiers come first, since they see the rows anyway. The order is stable, because encoders differ slightly.
    """

    def verifies(link: Link) -> bool:
        return link.peer is not None and any((x.role, x.name) == (Role.VERIFIER, model) for x in link.peer.models)

    links = [link for link in node.links_to() if link.peer is not None and Feature.ENCODING in link.peer.features]
    trusted = [link for link in links if link.certified is None or verifies(link)]
    return sorted(trusted, key=lambda link: (node.is_draining(link), not verifies(link), link.peer_id))


class PeerEncoders:
    """The encoders of a node's peers."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._layout_slots = trio.Semaphore(MAX_CONCURRENT)
        self._row_slots = trio.Semaphore(MAX_CONCURRENT)

    async def exist(self, vocabulary: Vocabulary) -> bool:
        """Return whether some peer encodes for this model, even if it is away."""

        async def attempt() -> bool:
            return self._next(vocabulary, ()) is not None

        return self._is_away(vocabulary) or await Recovery(self._node, None).retry(
            Need(vocabulary.name), attempt, 0, expects_peer=partial(self._expects_peer, ())
        )

    def _is_away(self, vocabulary: Vocabulary) -> bool:
        return self._node.peers.encoders.any_away(vocabulary.name, self._node.links_to())

    def _next(self, vocabulary: Vocabulary, tried: Collection[Link]) -> Link | None:
        """Return the best untried peer."""
        links = [link for link in encoding_peers(self._node, vocabulary.name) if link not in tried]
        return next((link for link in links if addresses_of(self._node, link)), None)

    def _expects_peer(self, tried: Collection[Link]) -> bool:
        """Return whether an encoder may link soon: just after this node's start, or after an encoder's loss."""
        node = self._node
        may_relink = trio.current_time() < node.peers.encoders.lost_at + RELINK_TIMEOUT_S
        return may_relink or (node.is_starting() and not tried)

    async def request(self, vocabulary: Vocabulary, data: bytes, detail: Detail | None) -> _Result | None:
        """Return an image's rows, or without ``detail`` its outline. Return None if no peer has an encoder for it.

        Raises ImageError for a bad file, and :class:`RequestError` if a retry may succeed.
        """
        failure = ""
        result: _Result | None = None
        tried: list[Link] = []
        recovery = Recovery(self._node, partial(reload_model, self._node))

        async def attempt() -> bool:
            nonlocal failure, result
            while result is None and (link := self._next(vocabulary, tried)):
                tried.append(link)
                try:
                    result = await ask_peer(self._node, link, lambda x: _exchange(x, vocabulary, data, detail))
                except SourceFailed as error:
                    failure = plain(str(error)) or "it failed"
                    log.info("%s did not encode an image: %s", link.address, failure)
                if result is None and not link.up:
                    return not recovery.note_loss()  # The model may have to be loaded before the next attempt.
            return result is not None

        def expects_peer() -> bool:
            return self._next(vocabulary, tried) is not None or self._expects_peer(tried)

        async with self._layout_slots if detail is None else self._row_slots:
            # A peer encodes only for models that are served, so a lost one is loaded first.
            await recovery.retry(Need(vocabulary.name), attempt, 0, load_at_once=True, expects_peer=expects_peer)
        if result is not None:
            return result
        if self._is_away(vocabulary) or (tried and self._node.has_lost(vocabulary.name)):
            failure = failure or "it is asleep or disconnected"
        if failure:
            text = f"The machine that encodes images is not available: {failure.rstrip('.')}. Try again."
            raise RequestError(text, code="overloaded", retry=5)
        return None


async def _exchange(
    stream: MessageStream, vocabulary: Vocabulary, data: bytes, detail: Detail | None
) -> _Result | None:
    number = None if detail is None else DETAILS.index(detail)
    await stream.send(
        m.EncodeRequest(model=vocabulary.name, vocabulary_digest=vocabulary.digest, size=len(data), detail=number)
    )
    response = await stream.receive(m.Ping, m.Error)
    if isinstance(response, m.Ping):
        await stream.send_bytes(data)
    while isinstance(response, m.Ping):
        response = await stream.receive(m.Encoded, m.Ping, m.Error)
    if isinstance(response, m.Error):
        if response.code == ErrorCode.MODEL_UNAVAILABLE:
            return None
        if response.code == ErrorCode.CONTRACT_INVALID:
            raise ImageError(plain(response.text), "invalid_image")
        raise SourceFailed(response.text)
    if detail is None:
        return read_outline(response)
    check_tiles(response, vocabulary.size)
    tiles = []
    for tile in response.images:
        rows = await stream.receive_bytes(tile.size)
        check_rows(tile, rows)
        tiles.append(replace(tile, data=rows))
    return PromptImage(response.marker, response.prompt, tuple(tiles))
