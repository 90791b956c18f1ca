"""Store request bodies so that the history which the turns of a chat repeat takes memory only once. No I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

CHUNK_BYTES = 8192
CHUNK_OVERHEAD_BYTES = 256
REFERENCE_BYTES = 8


@dataclass(slots=True)
class Chunk:
    """A part of one or more bodies."""

    scope: bytes
    data: bytes
    num_references: int = 0


class ChunkPool:
    """Reference-counted chunks. ``size`` is their memory in bytes."""

    def __init__(self) -> None:
        self._chunks: dict[tuple[bytes, bytes], Chunk] = {}
        self.size = 0

    def add(self, scope: bytes, body: bytes) -> list[Chunk]:
        """Return the chunks of a JSON body. Only bodies with the same ``scope`` share chunks."""
        chunks = []
        for data in split(body):
            chunk = self._chunks.setdefault((scope, data), Chunk(scope, data))
            if not chunk.num_references:
                self.size += len(data) + CHUNK_OVERHEAD_BYTES
            chunk.num_references += 1
            chunks.append(chunk)
        self.size += REFERENCE_BYTES * len(chunks)
        return chunks

    def release(self, chunks: list[Chunk]) -> None:
        """Undo one call of :meth:`add`."""
        self.size -= REFERENCE_BYTES * len(chunks)
        for chunk in chunks:
            chunk.num_references -= 1
            if not chunk.num_references:
                del self._chunks[chunk.scope, chunk.data]
                self.size -= len(chunk.data) + CHUNK_OVERHEAD_BYTES


def split(body: bytes) -> Iterator[bytes]:
    """Cut JSON at quotes. A common prefix gives the same chunks, and so does a long string at any offset."""
    start = 0
    while (end := body.find(b'"', start + CHUNK_BYTES)) >= 0:
        run_start = body.rfind(b'"', start, end)
        if run_start > start and end - run_start >= CHUNK_BYTES:
            yield body[start:run_start]
            start = run_start
        yield body[start:end]
        start = end
    if start < len(body):
        yield body[start:]
