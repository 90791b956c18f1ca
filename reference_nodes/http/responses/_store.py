"""A bounded store in memory for the responses and output items that later requests refer to."""

from __future__ import annotations

from collections import Counter, OrderedDict
from dataclasses import dataclass
from typing import NamedTuple

import trio

from reference_nodes.text._callers import Caller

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


@dataclass(slots=True)
class Entry:
    """A response or one output item, as JSON."""

    output: bytes
    """An array of output items."""
    request: bytes
    """A response's request body, with its references resolved. Empty for an item."""
    retention_s: float
    expires: float = 0.0

    @property
    def size(self) -> int:
        return len(self.output) + len(self.request) + ENTRY_OVERHEAD_BYTES


class ItemStore:
    """Keeps entries until they expire. When it is full, the caller that holds most loses its least recently used."""

    def __init__(self, nursery: trio.Nursery, max_bytes: int = MAX_STORE_BYTES) -> None:
        self._nursery = nursery
        self._max_bytes = max_bytes
        self._entries: dict[Caller, OrderedDict[Key, Entry]] = {}
        self._sizes = Counter[Caller]()
        self._sweeping = False

    @property
    def size(self) -> int:
        """The bytes in use."""
        return self._sizes.total()

    def put(self, key: Key, entry: Entry) -> None:
        """Add an entry under a new key."""
        entry.expires = trio.current_time() + entry.retention_s
        self._entries.setdefault(key.caller, OrderedDict())[key] = entry
        self._sizes[key.caller] += entry.size
        while self.size > self._max_bytes:
            ((largest, _),) = self._sizes.most_common(1)
            self._remove(next(iter(self._entries[largest])))
        if not self._sweeping:
            self._sweeping = True
            self._nursery.start_soon(self._sweep)

    def get(self, key: Key) -> Entry | None:
        """Return an entry and restart its retention, or return None."""
        entry = self._entries[key.caller].get(key) if key.caller in self._entries else None
        if entry is None or entry.expires <= trio.current_time():
            return None
        entry.expires = trio.current_time() + entry.retention_s
        self._entries[key.caller].move_to_end(key)
        return entry

    def _remove(self, key: Key) -> None:
        self._sizes[key.caller] -= self._entries[key.caller].pop(key).size
        if not self._entries[key.caller]:
            del self._entries[key.caller], self._sizes[key.caller]

    async def _sweep(self) -> None:
        while self._entries:
            await trio.sleep(SWEEP_INTERVAL_S)
            now = trio.current_time()
            for key in [key for own in self._entries.values() for key, entry in own.items() if entry.expires <= now]:
                self._remove(key)
        self._sweeping = False
