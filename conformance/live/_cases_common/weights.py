"""Cases for a node as the source of a model's files (section 5.6)."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

import trio

from conformance.live.every_role import link_case
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed, Inconclusive, Silence, Unsupported
from dsdproto._weights import is_weight_file
from dsdproto.errors import PeerError
from dsdproto.registry import ALPN_WEIGHTS, CHUNK_BYTES, DIGEST_BYTES, ErrorCode, Feature, Role
from dsdproto.wire import messages as m
from dsdproto.wire.codec import decode_message, encode_message
from dsdproto.wire.frames import FrameDecoder, encode_frame

weights_case = partial(link_case, needs=("WEIGHTS",), since="draft-6")


async def exchange(t: LiveHarness, *requests: object, role: str = "", channel: int = 0) -> list[Any]:
    """Send all requests on a new connection, and return the responses. ``role`` limits the suite's certificate."""
    identity = t.site.dial.authority.limited(role) if role else t.identity("fetcher")
    stream = await t.site.dial.tls(identity, seconds=t.trial.seconds(), alpn=ALPN_WEIGHTS)
    decoder = FrameDecoder()
    responses: list[Any] = []
    try:
        with trio.move_on_after(t.trial.seconds()), suppress(trio.BrokenResourceError):
            sent = b"".join(encode_message(channel, request) for request in requests)
            t.trial.wire.sent("fetcher", sent)
            await stream.send_all(sent)
            while len(responses) < len(requests) and (data := await stream.receive_some()):
                for frame in decoder.feed(bytes(data)):
                    t.trial.wire.received("fetcher", encode_frame(*frame))
                    responses += filter(None, [decode_message(frame)])
    except PeerError as error:
        raise Failed(error.clause, error.text) from error
    finally:
        await trio.aclose_forcefully(stream)
    if any(_is_error(response, ErrorCode.OVERLOADED) for response in responses):
        raise Inconclusive("the node is still hashing its files")
    if len(responses) != len(requests):
        raise Silence("WT-1", "the node does not respond once to each request", len(requests), len(responses))
    return responses


def _is_error(response: object, code: ErrorCode) -> bool:
    return isinstance(response, m.Error) and response.code == code


async def _refused(
    t: LiveHarness, clause: str, request: object, code: ErrorCode = ErrorCode.MODEL_UNAVAILABLE, **how: Any
) -> None:
    (response,) = await exchange(t, request, **how)
    if not _is_error(response, code):
        raise Failed(clause, f"the node does not refuse {request}", code.name, repr(response)[:200])


async def weight_file(t: LiveHarness) -> tuple[m.ManifestEntry, m.RangeRequest]:
    """Return a weight file of the node's target, and a request for its first byte."""
    for offer in (await t.hello()).models:
        if offer.role == Role.VERIFIER:
            (manifest,) = await exchange(t, m.ManifestRequest(model=offer.name, weights=1))
            for file in getattr(manifest, "files", ()):
                if is_weight_file(file.name):
                    return file, m.RangeRequest(model=offer.name, digest=file.digest, offset=0, length=1)
    raise Unsupported("the node shares no weights for its target")


@weights_case("weights-connection", "Weights messages have a connection of their own", "WT-1")
async def connection(t: LiveHarness) -> None:
    request = m.ManifestRequest(model="unknown", weights=1)
    await _refused(t, "WT-1", m.StatusRequest(), ErrorCode.MESSAGE_UNEXPECTED)
    await _refused(t, "WT-1", request, ErrorCode.MESSAGE_UNEXPECTED, channel=1)
    peer = await t.connect(features=(int(Feature.WEIGHTS),))
    await peer.send(request, 0, "on dsdp/1")
    await peer.refused(0, "WT-1", ErrorCode.MESSAGE_UNKNOWN)


@weights_case("weights-unshared", "Models that are not served, and paths, are refused", "WT-2")
async def unshared(t: LiveHarness) -> None:
    for name in ("unknown", "", ".", "../model.gguf"):
        await _refused(t, "WT-2", m.ManifestRequest(model=name, weights=1))


@weights_case("weights-roles", "Only verifiers and stages get a target's weights", "WT-3", "WT-4")
async def roles(t: LiveHarness) -> None:
    file, first_byte = await weight_file(t)
    for role, weights in (("verifier", 0), ("client", 1), ("leader", 1), ("drafter", 1), ("voter", 1)):
        (response,) = await exchange(t, m.ManifestRequest(model=first_byte.model, weights=weights), role=role)
        if file in getattr(response, "files", ()):
            raise Failed("WT-3", f"the manifest for a {role} with `weights` {weights} lists {file.name}")
        if weights:
            await _refused(t, "WT-4", first_byte, role=role)


@weights_case("weights-ranges", "Pipelined ranges match the chunk list, and stay within their blob", "WT-4", "WT-1")
async def ranges(t: LiveHarness) -> None:
    file, request = await weight_file(t)
    last = (file.size - 1) // CHUNK_BYTES
    chunk, digest = await exchange(
        t,
        replace(request, offset=last * CHUNK_BYTES, length=file.size - last * CHUNK_BYTES),
        replace(request, digest=file.chunks, offset=last * DIGEST_BYTES, length=DIGEST_BYTES),
    )
    if not isinstance(chunk, m.Range) or digest != m.Range(data=sha256(chunk.data).digest()):
        raise Failed("WT-4", f"the last chunk of {file.name} does not match its chunk list")
    await _refused(t, "WT-4", replace(request, offset=file.size - 1, length=2))
    await _refused(t, "WT-4", replace(request, digest=bytes(DIGEST_BYTES)))
