"""Requests for a model's files, as a peer of the node under test sends them (section 5.6)."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import trio

from conformance.live._kit.harness import LiveHarness
from conformance.verdict import Failed, Inconclusive, Silence, Unsupported
from dsdproto._weights import is_weight_file
from dsdproto.errors import PeerError
from dsdproto.registry import ALPN_WEIGHTS, ErrorCode, Role
from dsdproto.wire import messages as m
from dsdproto.wire.codec import decode_message, encode_message
from dsdproto.wire.frames import FrameDecoder, encode_frame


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
    if any(is_error(response, ErrorCode.OVERLOADED) for response in responses):
        raise Inconclusive("the node is still hashing its files")
    if len(responses) != len(requests):
        raise Silence("WT-1", "the node does not respond once to each request", len(requests), len(responses))
    return responses


def is_error(response: object, code: ErrorCode) -> bool:
    return isinstance(response, m.Error) and response.code == code


async def weight_file(t: LiveHarness) -> tuple[m.ManifestEntry, m.RangeRequest]:
    """Return a weight file of the node's target, and a request for its first byte."""
    for offer in (await t.hello()).models:
        if offer.role == Role.VERIFIER:
            (manifest,) = await exchange(t, m.ManifestRequest(model=offer.name, weights=1))
            for file in getattr(manifest, "files", ()):
                if is_weight_file(file.name):
                    return file, m.RangeRequest(model=offer.name, digest=file.digest, offset=0, length=1)
    raise Unsupported("the node shares no weights for its target")
