"""A bounded store in memory for the responses and output items that later requests refer to."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from dataclasses import dataclass
from typing import NamedTuple

import trio

from reference_nodes.callers.caller import Caller
from reference_nodes.callers.shares import Shares
from reference_nodes.http.apis.openai_responses.chunks import Chunk, ChunkPool

MAX_STORE_BYTES = 64 << 20
ENTRY_OVERHEAD_BYTES = 1024
"""Counted for each entry, which bounds their number."""
SWEEP_INTERVAL_S = 10.0


class Key(NamedTuple):
    """An ID, and who may use it."""

    caller: Caller
    secret: bytes
    """A digest of the API key and the cache salt, which separate the users behind one address."""
    id: str


@dataclass(frozen=True, slots=True)
class Entry:
    """A response or one output item, as JSON."""

    output: bytes
    """An array of output items."""
    request: bytes
    """A response's request body, with its references resolved. Empty for an item."""
    retention_s: float

    @property
    def size(self) -> int:
        return len(self.output) + len(self.request) + ENTRY_OVERHEAD_BYTES


@dataclass(slots=True)
class _Stored:
    output: bytes
    request: list[Chunk]
    retention_s: float
    expires: float
    size: int
    """As if it shared no chunks."""

    @property
    def size_class(self) -> int:
        """Entries of one class differ in size by less than a factor of four."""
        return self.size.bit_length() // 2


class _Partition:
    """One caller's entries. All programs on a machine are one caller, so large chats must not evict small ones."""

    def __init__(self) -> None:
        self.entries: dict[Key, _Stored] = {}
        self._chunks = ChunkPool()
        self._own_bytes = 0
        self._by_class = defaultdict[int, OrderedDict[Key, int]](OrderedDict)
        """The sizes of each class's entries, least recently used first."""
        self._class_bytes = Counter[int]()

    @property
    def size(self) -> int:
        return self._own_bytes + self._chunks.size

    def add(self, key: Key, entry: Entry, now: float) -> None:
        chunks = self._chunks.add(key.secret, entry.request)
        stored = _Stored(entry.output, chunks, entry.retention_s, now + entry.retention_s, entry.size)
        self.entries[key] = stored
        self._own_bytes += len(stored.output) + ENTRY_OVERHEAD_BYTES
        self._by_class[stored.size_class][key] = stored.size
        self._class_bytes[stored.size_class] += stored.size

    def use(self, key: Key, now: float) -> Entry | None:
        stored = self.entries.get(key)
        if stored is None or stored.expires <= now:
            return None
        stored.expires = now + stored.retention_s
        self._by_class[stored.size_class].move_to_end(key)
        return Entry(stored.output, b"".join(chunk.data for chunk in stored.request), stored.retention_s)

    def remove(self, key: Key) -> None:
        stored = self.entries.pop(key)
        self._chunks.release(stored.request)
        self._own_bytes -= len(stored.output) + ENTRY_OVERHEAD_BYTES
        del self._by_class[stored.size_class][key]
        self._class_bytes[stored.size_class] -= stored.size

    def next_to_evict(self) -> Key:
        """Return the least recently used entry of the size class that holds most."""

        def weight(size_class: int) -> tuple[int, int]:
            # The latest entry does not count, or a large one would be evicted as soon as it is stored.
            latest = next(reversed(self._by_class[size_class].values()))
            return self._class_bytes[size_class] - latest, size_class

        return next(iter(self._by_class[max(+self._class_bytes, key=weight)]))


class ItemStore:
    """Keeps entries until they expire. When it is full, it evicts from the caller that holds most."""

    def __init__(self, nursery: trio.Nursery, max_bytes: int = MAX_STORE_BYTES) -> None:
        self._nursery = nursery
        self._partitions: dict[Caller, _Partition] = {}
        self._shares = Shares(max_bytes)
        self._sweeping = False

    @property
    def size(self) -> int:
        """The bytes in use."""
        return self._shares.total

    def put(self, key: Key, entry: Entry) -> None:
        """Add an entry under a new key."""
        partition = self._partitions.setdefault(key.caller, _Partition())
        partition.add(key, entry, trio.current_time())
        self._shares.add(key.caller, partition.size - self._shares.held[key.caller])
        while self.size > self._shares.capacity:
            self._remove(self._partitions[self._shares.largest()].next_to_evict())
        if not self._sweeping:
            self._sweeping = True
            self._nursery.start_soon(self._sweep)

    def get(self, key: Key) -> Entry | None:
        """Return an entry and restart its retention, or return None."""
        partition = self._partitions.get(key.caller)
        return None if partition is None else partition.use(key, trio.current_time())

    def clear(self) -> None:
        self._partitions.clear()
        self._shares = Shares(self._shares.capacity)

    def _remove(self, key: Key) -> None:
        partition = self._partitions[key.caller]
        partition.remove(key)
        self._shares.add(key.caller, partition.size - self._shares.held[key.caller])
        if not partition.entries:
            del self._partitions[key.caller]

    async def _sweep(self) -> None:
        while self._partitions:
            await trio.sleep(SWEEP_INTERVAL_S)
            now = trio.current_time()
            entries = [each for partition in self._partitions.values() for each in partition.entries.items()]
            for key, stored in entries:
                if stored.expires <= now:
                    self._remove(key)
        self._sweeping = False
