"""Choose a manifest among the peers' responses, and read verified bytes from whichever peer has them (clause WT-5)."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from math import inf
from time import monotonic, sleep
from typing import BinaryIO

from dsdpmodels.files._companion_names import PROCESSOR_FILES, without_companion
from dsdpmodels.files._embedding import module_files
from dsdpmodels.files._hub.cache import matching_files, parse_name
from dsdpmodels.files._hub.client import OffsetCallback
from dsdpmodels.files._hub.listing import TEXT_FILES
from dsdpmodels.files._names import spellings
from dsdpmodels.files._store import PULLABLE
from dsdpmodels.files._tokenizer.loader import TEMPLATES
from dsdpmodels.files.gguf_files import Progress
from dsdpmodels.files.hf_weights import INDEX
from dsdproto._weights import has_valid_names, is_weight_file
from dsdproto.registry import CHUNK_BYTES, DIGEST_BYTES
from dsdproto.wire.messages import Manifest, ManifestEntry, ManifestRequest, RangeRequest

log = logging.getLogger("dsdp.models")

RETRY_S = 0.5
HASH_WAIT_S = 60.0
"""Seconds to wait for peers that are hashing a model which the hub has too."""
PRIVATE_HASH_WAIT_S = 900.0
"""The same for a model that only peers have. A busy source hashes 45 GB in this time."""
MEASURE_S = 2.0
"""Seconds over which a source's rate is measured."""
SWITCH_RATIO = 1.5
"""How much faster another source must have been for a download to change to it."""


class SourceFailed(Exception):
    """A peer refused a request, disconnected, or sent wrong bytes."""


class _FasterSource(Exception):
    """Interrupts a read, which continues with another source."""


@dataclass(frozen=True, eq=False)
class Source:
    """One route to a peer that shares a model."""

    name: str
    trusted: bool
    """Whether its certificate allows all roles."""
    manifest: Manifest | None
    """None while it is hashing the files."""
    read: Callable[[Iterable[RangeRequest], Callable[[RangeRequest, bytes], None]], None]
    """Sends the requests, and passes each response to the callback, in order. Raises SourceFailed."""
    expected_rate: float = inf
    """Bytes per second to assume until it is measured. If infinite, the source is tried as soon as another has been."""
    find_new_routes: Callable[[], list[Source]] = list
    """Returns routes to the peer that have appeared since, such as a new cable. It is called often, and may block."""


FindSources = Callable[[ManifestRequest], list[Source]]
_finders: list[FindSources] = []


@contextmanager
def use_peers(find: FindSources) -> Iterator[None]:
    """Within the block, all downloads of this process try the peers that `find` returns before the hub."""
    _finders.append(find)
    try:
        yield
    finally:
        _finders.remove(find)


def find_model(
    name: str,
    progress: Progress,
    accept: Callable[[Manifest], bool] = lambda manifest: True,
    *,
    weights: bool = True,
    embedding: bool = False,
) -> tuple[str, dict[str, PeerFile]] | None:
    """Return a model's full name and its files by name, or None if no trusted peer has an acceptable manifest."""
    on_hub = name in PULLABLE or parse_name(without_companion(name)) is not None
    deadline = monotonic() + (HASH_WAIT_S if on_hub else PRIVATE_HASH_WAIT_S)
    while True:
        sources = [source for find in _finders for source in find(ManifestRequest(model=name, weights=int(weights)))]
        sources.sort(key=lambda source: not source.trusted)
        manifests = [source.manifest for source in sources if source.trusted]
        for manifest in filter(None, manifests):
            has_weights = any(is_weight_file(file.name) for file in manifest.files)
            if has_weights == weights and _is_valid(manifest, name, embedding) and accept(manifest):
                rates = {source: source.expected_rate for source in sources}
                return manifest.model, {file.name: PeerFile(manifest.model, file, rates) for file in manifest.files}
        if None not in manifests:
            return None
        if monotonic() > deadline:
            log.warning("giving up on the machines that have %s, because they are still hashing its files", name)
            return None
        progress("waiting for a peer to hash its files", 0, 1)
        sleep(RETRY_S)


def _is_valid(manifest: Manifest, name: str, embedding: bool) -> bool:
    requested = parse_name(name)
    full = parse_name(manifest.model)
    abbreviated = (
        requested
        and full
        and spellings(requested.repository, [full.repository])
        and matching_files(requested.file, [full.file])
    )
    same = abbreviated or spellings(name, [manifest.model])
    text = {file.name for file in manifest.files if not is_weight_file(file.name)}
    # Any other JSON file could pose as the folder's metadata.
    allowed = (*TEXT_FILES, INDEX, *(module_files(text) if embedding else PROCESSOR_FILES))
    known = all(file in allowed or file.startswith(f"{TEMPLATES}/") for file in text)
    is_bare_gguf = embedding and all(file.name.endswith(".gguf") for file in manifest.files)
    if same and has_valid_names(manifest) and known and (is_bare_gguf or "config.json" in text):
        return True
    log.warning("ignoring a peer's manifest for %s, because it names other files than a model has", name)
    return False


class PeerFile:
    """A file that peers have. Implements `RemoteFile`; reads raise SourceFailed once every source has failed."""

    def __init__(self, model: str, entry: ManifestEntry, rates: dict[Source, float]) -> None:
        """`rates`: each source's latest bytes per second, or its expected rate. A model's files share it."""
        self._model = model
        self._entry = entry
        self._rates = rates
        self.etag = entry.digest.hex()
        self.size: int | None = entry.size

    def known_size(self) -> int:
        return self._entry.size

    def read(self, out: BinaryIO, end: int, show: OffsetCallback) -> None:
        def write(request: RangeRequest, data: bytes) -> None:
            index = request.offset // CHUNK_BYTES * DIGEST_BYTES
            if len(data) != request.length or hashlib.sha256(data).digest() != chunks[index : index + DIGEST_BYTES]:
                raise SourceFailed(f"{self._entry.name} failed its checksum")
            out.write(memoryview(data)[out.tell() - request.offset : end - request.offset])
            show(out.tell())

        def read_rest(source: Source) -> None:
            since = monotonic()
            start = out.tell()

            def write_and_measure(request: RangeRequest, data: bytes) -> None:
                nonlocal since, start
                write(request, data)
                if (now := monotonic()) >= since + MEASURE_S:
                    rate = self._rates[source] = (out.tell() - start) / (now - since)
                    self._rates.update({each: each.expected_rate for each in source.find_new_routes()})
                    since = monotonic()
                    start = out.tell()
                    if start < end and max(map(self._rates.__getitem__, self._holders())) > SWITCH_RATIO * rate:
                        raise _FasterSource

            source.read(self._requests(self._entry.digest, start, end, self._entry.size), write_and_measure)

        if out.tell() < end:
            chunks = self._chunk_list
            self._from_any_source(read_rest)

    def read_all(self, out: BinaryIO, show: OffsetCallback) -> None:
        self.read(out, self._entry.size, show)

    @cached_property
    def _chunk_list(self) -> bytearray:
        size = -(-self._entry.size // CHUNK_BYTES) * DIGEST_BYTES
        chunks = bytearray()

        def read_list(source: Source) -> None:
            chunks.clear()
            source.read(self._requests(self._entry.chunks, 0, size, size), lambda _, data: chunks.extend(data))
            if hashlib.sha256(chunks).digest() != self._entry.chunks:
                raise SourceFailed(f"the chunk list of {self._entry.name} failed its checksum")

        self._from_any_source(read_list)
        return chunks

    def _requests(self, digest: bytes, start: int, end: int, size: int) -> Iterator[RangeRequest]:
        """Yield a request for each chunk that overlaps a range of a blob of `size` bytes."""
        for offset in range(start - start % CHUNK_BYTES, end, CHUNK_BYTES):
            yield RangeRequest(model=self._model, digest=digest, offset=offset, length=min(CHUNK_BYTES, size - offset))

    def _holders(self) -> list[Source]:
        """Return the sources that have this file, or may have it."""
        digest = self._entry.digest
        return [x for x in self._rates if x.manifest is None or any(file.digest == digest for file in x.manifest.files)]

    def _from_any_source(self, read: Callable[[Source], None]) -> None:
        """Call `read` with the fastest source until it succeeds. A source that fails is dropped for all files."""
        while holders := self._holders():
            source = max(holders, key=self._rates.__getitem__)
            try:
                return read(source)
            except _FasterSource:
                continue
            except SourceFailed as error:
                log.warning("cannot download %s from %s: %s", self._model, source.name, error)
                del self._rates[source]
        raise SourceFailed(f"no other machine has {self._entry.name}")
