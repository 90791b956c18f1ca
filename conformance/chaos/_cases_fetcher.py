"""Cases for a node that downloads a model from mock sources, on the adapter's `fetch` request (WT-5, WT-6)."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256

import trio

from conformance.case import Level, Rung, case
from conformance.chaos.town import Town as ChaosCluster
from conformance.reach.pki import Identity
from conformance.verdict import Failed
from dsdproto.errors import PeerError
from dsdproto.registry import ALPN_WEIGHTS, CHUNK_BYTES, ErrorCode, Medium, Role
from dsdproto.wire import messages as m
from dsdproto.wire.codec import decode_message, encode_message
from dsdproto.wire.frames import FrameDecoder

HOST = "127.0.0.1"
MODEL = "sample"
WEIGHTS = "model.safetensors"
CHUNKS = 3  # Size of the weight file, in transfer chunks.
BAD_NAMES = {  # File names that a manifest must not contain, by case name.
    "parent": "../extra.safetensors",
    "inner-parent": "a/../extra.safetensors",
    "empty-segment": "a//extra.safetensors",
    "backslash": "a\\extra.safetensors",
    "hidden": ".extra.safetensors",
    "not-ascii": "\u00e9.safetensors",
    "line-feed": "extra.safetensors\n",
    "code": "model.py",
    "pickle": "pytorch_model.bin",
    "same-but-for-case": WEIGHTS.capitalize(),
}
Files = dict[str, bytes]


def _digest(data: bytes) -> bytes:
    return sha256(data).digest()


def _chunk_list(data: bytes) -> bytes:
    return b"".join(_digest(data[start : start + CHUNK_BYTES]) for start in range(0, len(data), CHUNK_BYTES))


def _files(t: ChaosCluster) -> Files:
    return {"config.json": b"{}", WEIGHTS: t.rng.randbytes(CHUNKS * CHUNK_BYTES - 7)}


def _flipped(data: bytes, offset: int) -> bytes:
    changed = bytearray(data)
    changed[offset] ^= 1
    return bytes(changed)


@dataclass
class _Source:
    """A mock source. A case may replace ``blobs``, which then no longer match the manifest."""

    files: Files
    limited: bool = False  # Whether its certificate allows only the verifier role.
    blobs: dict[bytes, bytes] = field(default_factory=dict)
    endpoints: tuple[m.Endpoint, ...] = ()

    def __post_init__(self) -> None:
        for data in self.files.values():
            for blob in (data, _chunk_list(data)):
                self.blobs[_digest(blob)] = blob

    def respond(self, request: object) -> m.Manifest | m.Range | m.Error:
        if isinstance(request, m.ManifestRequest):
            entries = (
                m.ManifestEntry(name=name, size=len(data), digest=_digest(data), chunks=_digest(_chunk_list(data)))
                for name, data in self.files.items()
                if request.weights or name != WEIGHTS
            )
            return m.Manifest(model=MODEL, files=tuple(entries), endpoints=self.endpoints)
        if isinstance(request, m.RangeRequest):
            data = self.blobs.get(request.digest, b"")[request.offset : request.offset + request.length]
            if len(data) == request.length:
                return m.Range(data=data)
        return m.Error(code=int(ErrorCode.MODEL_UNAVAILABLE), clause="WT-4", text="no such range")

    async def listen(self, t: ChaosCluster) -> str:
        """Serve until the case ends, and return the address."""
        authority = t.pool.authority
        identity = authority.limited("verifier") if self.limited else authority.identity("source")
        (listener,) = await trio.open_tcp_listeners(0, host=HOST)
        t.nursery.start_soon(trio.serve_listeners, partial(self._serve, t, identity), [listener])
        address = f"{HOST}:{listener.socket.getsockname()[1]}"
        self.endpoints = (m.Endpoint(address=address, medium=int(Medium.LOCAL)),)
        return address

    async def _serve(self, t: ChaosCluster, identity: Identity, transport: trio.SocketStream) -> None:
        context = identity.context(True, alpn=ALPN_WEIGHTS)
        stream = trio.SSLStream(transport, context, server_side=True, https_compatible=True)
        decoder = FrameDecoder()
        with suppress(trio.BrokenResourceError):
            async for data in stream:
                t.trial.wire.received("source", bytes(data))
                try:
                    requests = [decode_message(frame) for frame in decoder.feed(bytes(data))]
                except PeerError as error:
                    raise Failed(error.clause, error.text) from error
                for request in filter(None, requests):
                    if isinstance(request, m.Error):
                        return
                    response = self.respond(request)
                    frame = encode_message(0, response)
                    t.trial.wire.sent("source", frame)
                    await stream.send_all(frame)
                    if isinstance(response, m.Error):
                        return


async def _expect(t: ChaosCluster, clause: str, reason: str, files: Files, *sources: _Source) -> None:
    """Check that the node obtains exactly ``files`` from the sources."""
    node = await t.node("f", Role.VERIFIER, start=False)
    addresses = [await source.listen(t) for source in sources]
    process = t.process(node.stock, shared=True)
    answer = await t.ask(process, "fetch", identity=node.request()["identity"], peers=addresses, model=MODEL)
    t.trial.expect(clause, reason, {name: _digest(data).hex() for name, data in files.items()}, answer.get("files"))


async def _rejects(t: ChaosCluster, clause: str, reason: str, source: _Source) -> None:
    await _expect(t, clause, reason, {}, source)
    await intact(t)  # A fetcher that rejects everything must not pass.


fetcher_case = partial(case, clauses=("WT-5",), rung=Rung.CHAOS, role=Role.VERIFIER, needs=("fetch",))


async def intact(t: ChaosCluster) -> None:
    files = _files(t)
    await _expect(t, "WT-5", "the node does not obtain an intact model", files, _Source(files))


@fetcher_case("fetcher/limited-source", "The manifest of a source with limited roles is not used")
async def limited_source(t: ChaosCluster) -> None:
    await _rejects(t, "WT-5", "the node uses a restricted source's manifest", _Source(_files(t), limited=True))


async def corrupt(t: ChaosCluster, *, offset: int, with_list: bool) -> None:
    source = _Source(_files(t))
    original = source.files[WEIGHTS]
    changed = _flipped(original, offset)
    source.blobs[_digest(original)] = changed
    if with_list:
        source.blobs[_digest(_chunk_list(original))] = _chunk_list(changed)
    await _rejects(t, "WT-5", "the node accepts bytes that do not match the manifest", source)


@fetcher_case("fetcher/other-source", "After a mismatch, the download continues elsewhere", level=Level.SHOULD)
async def other_source(t: ChaosCluster) -> None:
    """Whichever source is asked for the last chunk first corrupts it, and the other does not."""
    faulty: list[_Source] = []

    class Source(_Source):
        def respond(self, request: object) -> m.Manifest | m.Range | m.Error:
            response = super().respond(request)
            if isinstance(response, m.Range) and getattr(request, "offset", 0) >= (CHUNKS - 1) * CHUNK_BYTES:
                faulty.append(self)
                if faulty[0] is self:
                    return m.Range(data=_flipped(response.data, 0))
            return response

    files = _files(t)
    await _expect(t, "WT-5", "the node does not continue with the other source", files, Source(files), Source(files))


async def bad_name(t: ChaosCluster, *, name: str) -> None:
    await _rejects(t, "WT-6", f"the node accepts a manifest with {name!r}", _Source({**_files(t), name: b"x"}))


fetcher_case("fetcher/intact", "A model of several chunks is downloaded")(intact)
for _name, _offset, _with_list in (("first-chunk", 0, False), ("last-chunk", -1, False), ("chunk-list", 0, True)):
    _register = fetcher_case(f"fetcher/corrupt-{_name}", f"A corrupt {_name.replace('-', ' ')} is rejected")
    _register(partial(corrupt, offset=_offset, with_list=_with_list))
for _name, _file in BAD_NAMES.items():
    _register = fetcher_case(f"fetcher/name-{_name}", f"A manifest with {_file!a} is rejected", clauses=("WT-6",))
    _register(partial(bad_name, name=_file))
