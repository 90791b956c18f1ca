"""Cases for a node as the source of a model's files (section 5.6)."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.register import link_case
from conformance.live._kit.weights import exchange, is_error, weight_file
from conformance.verdict import Failed
from dsdproto.registry import CHUNK_BYTES, DIGEST_BYTES, ErrorCode, Feature
from dsdproto.wire import messages as m

weights_case = partial(link_case, needs=("WEIGHTS",), since="draft-6")


async def _refused(
    t: LiveHarness, clause: str, request: object, code: ErrorCode = ErrorCode.MODEL_UNAVAILABLE, **how: Any
) -> None:
    (response,) = await exchange(t, request, **how)
    if not is_error(response, code):
        raise Failed(clause, f"the node does not refuse {request}", code.name, repr(response)[:200])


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
