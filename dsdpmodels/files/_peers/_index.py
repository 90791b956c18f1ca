"""Name and hash the files that this machine offers to peers."""

from __future__ import annotations

import hashlib
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dsdpmodels.base import ModelError
from dsdpmodels.disk import home
from dsdpmodels.files._digest_cache import DigestEntry
from dsdpmodels.files._gguf.conversion_cache import BLOB, read_metadata
from dsdpmodels.files._gguf.reader import parts_of
from dsdpmodels.files._hub.cache import etag_of, name_at
from dsdpmodels.files._store import PART_OF, Manifest, Origin, weights_in
from dsdproto._weights import is_weight_file
from dsdproto.registry import CHUNK_BYTES, DIGEST_BYTES
from dsdproto.wire.messages import ManifestEntry

CACHE = "chunk-digests.json"
MIN_CACHED_BYTES = 20_000_000
LOCK_TIMEOUT_S = 1.0
_locks: defaultdict[Path, threading.Lock] = defaultdict(threading.Lock)


def shared_files(folder: Path, gguf: Path | None) -> dict[str, Path]:
    """Return a model's files by their names in a manifest. A partial download has no weights to offer.

    :param folder: has the tokenizer and the configuration, and the weights unless they are in `gguf`.
    """
    files = {file.path.relative_to(folder).as_posix(): file.path for file in Manifest("", Origin.LOCAL, folder).files()}
    text = {name: path for name, path in files.items() if not is_weight_file(name)}
    if PART_OF in read_metadata(folder):
        return text
    return files if gguf is None else text | gguf_shards(gguf)


def gguf_shards(gguf: Path) -> dict[str, Path]:
    """Return the shards of a GGUF file by their names in a manifest."""
    shards = [file.path for file in weights_in(gguf)]
    # With the hub's names, the hub can finish a download. A user's file may have any name, and Ollama's have no suffix.
    if hub := name_at(gguf):
        first = hub.file
    else:
        first = f"model-00001-of-{len(shards):05}.gguf" if len(shards) > 1 else "model.gguf"
        first = read_metadata(gguf.parent).get("first", first)
    return {name.as_posix(): path for name, path in zip(parts_of(Path(first)), shards, strict=True)}


def index_file(name: str, path: Path, pause: Callable[[], None]) -> tuple[ManifestEntry, bytes]:
    """Return a file's manifest entry and chunk list. They are cached until it changes.

    :param pause: called after each chunk that is hashed.

    Raises TimeoutError while another thread hashes the file, OSError, and ModelError if a download is damaged.
    """
    lock = _locks[path]
    if not lock.acquire(timeout=LOCK_TIMEOUT_S):
        raise TimeoutError
    try:
        cached = DigestEntry(home() / "models" / CACHE, [path])
        digests = bytes.fromhex(cached.recall()) or _hash(path, pause)
        if cached.size >= MIN_CACHED_BYTES:
            cached.keep(digests.hex())
        else:  # Many small files can outlast a request too, and its retry must not start over.
            cached.keep_in_memory(digests.hex())
    finally:
        lock.release()
    digest = digests[:DIGEST_BYTES]
    chunks = digests[DIGEST_BYTES:]
    expected = BLOB.fullmatch(etag_of(path) or path.name)
    if expected and expected[1] != digest.hex():
        raise ModelError(f"{path} is damaged: remove the model, and download it again")
    return ManifestEntry(name=name, size=cached.size, digest=digest, chunks=hashlib.sha256(chunks).digest()), chunks


def _hash(path: Path, pause: Callable[[], None]) -> bytes:
    """Return the SHA-256 of the file, followed by that of each chunk."""
    whole = hashlib.sha256()
    chunks = []
    with path.open("rb") as file, ThreadPoolExecutor(1) as pool:
        while chunk := file.read(CHUNK_BYTES):
            updated = pool.submit(whole.update, chunk)
            chunks.append(hashlib.sha256(chunk).digest())
            updated.result()
            pause()
    return whole.digest() + b"".join(chunks)
