"""Perform a verifier's disk operations, within a size limit. Every fault is a cache miss (clause DK-5)."""

from __future__ import annotations

import heapq
import logging
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import takewhile
from math import inf
from pathlib import Path
from typing import Any

import trio

from dsdproto.registry import STATE_BLOCK
from dsdproto.state._disk import (
    OVERSIZE_FACTOR,
    Discard,
    DiskWork,
    Found,
    Get,
    Item,
    Read,
    Renew,
    Write,
    checkpoint_order,
)
from reference_nodes._disk_cache.files import BlockFile, Entry, create_folder, model_folder, node_entries

log = logging.getLogger("dsdp.cache")

AUTO_MAX_BYTES = 20 * 10**9
AUTO_SHARE = 0.1
"""The default size is this share of the free space, up to the maximum above."""
RESERVED_BYTES = 10**9
"""Free space that the cache never takes, whatever its size."""
EVICTION_BATCH = 256
"""Candidates for eviction that one scan of the files collects."""
CLOCK_SLACK_S = 5.0
"""Tolerance for rounded file times and small clock corrections."""
POLL_S = 1.0
SWEEP_INTERVAL_S = 30.0
"""Minimum time between two scans for expired files."""


@dataclass(slots=True)
class DiskStats:
    """The ``disk_cache`` section of a node's status. Counts are since the node started."""

    bytes: int = 0
    max_bytes: int = 0
    hits: int = 0
    """reads that found state, for this node's sessions. A long prefix takes several"""
    hit_tokens: int = 0
    """tokens in the blocks that were read, including those for peers"""
    damaged: int = 0
    error: str | None = None
    """why the last write failed"""


class DiskStore:
    """One node's disk cache, which all of its models share.

    :param max_bytes: None derives it from the free space.
    :param max_retention_s: files that expire later than this from now are deleted. They were written under a higher
        limit, or the clock was set back.
    """

    inline = False

    def __init__(
        self, root: Path, max_bytes: int | None, max_retention_s: float, clock: Callable[[], float] = time.time
    ) -> None:
        self.root = root
        self.stats = DiskStats(max_bytes=max_bytes or 0)
        self._max_bytes = max_bytes
        self._max_retention_s = max_retention_s
        self._clock = clock
        self._lock = threading.Lock()
        self._candidates: list[Entry] = []
        """the next files to evict, in reverse order"""
        self._next_expiry = -inf
        self._swept_at = -inf
        self._root_modified: int | None = None

    def run(self, work: DiskWork) -> Any:
        """Perform an operation in the calling thread, and return the result that its class describes."""
        with self._lock:
            match work.operation:
                case Read() as read:
                    return self._read(work, read)
                case Get(item):
                    data = self._load(self._file(work, item))
                    self.stats.hit_tokens += STATE_BLOCK if data and not item.checkpoint else 0
                    return None if data is None else (data, sha256(data).digest())
                case Renew(items):
                    return frozenset(item for item, seconds in items if self._renew(self._file(work, item), seconds))
                case Write() as write:
                    return self._write(work, write)
                case Discard(names):
                    self._discard(work, names)

    async def maintain(self) -> None:
        """Delete expired files until cancelled (clause DK-4), and notice when a command has cleared the cache."""
        while True:
            await trio.to_thread.run_sync(self.sweep, abandon_on_cancel=True)
            await trio.sleep(POLL_S)
            while not self.stats.bytes:
                await trio.sleep(POLL_S)

    def sweep(self) -> None:
        """Do one round of :meth:`maintain` in the calling thread."""
        with self._lock, suppress(OSError):
            self._refresh()
            self._make_room(0, inf)

    def _file(self, work: DiskWork, item: Item) -> BlockFile:
        size = work.form.checkpoint_bytes if item.checkpoint else work.form.block_bytes
        return BlockFile(model_folder(self.root, work.model), item, size)

    def _is_valid(self, expires: float | None) -> bool:
        return expires is not None and 0 < expires - self._clock() <= self._max_retention_s + CLOCK_SLACK_S

    # ------------------------------------------------------------ reading

    def _load(self, file: BlockFile) -> bytes | None:
        if not self._is_valid(file.expiry()):
            return None
        data = file.read()
        if data is None:
            log.warning("%s is damaged, so its part of the prompt is computed again", file.path)
            self.stats.damaged += 1
            self._delete(file.path)
        return data

    def _read(self, work: DiskWork, read: Read) -> Found:
        files = (self._file(work, Item(name)) for name in read.names)
        present = [*takewhile(lambda file: self._is_valid(file.expiry()), files)]
        count, checkpoint = min(len(present), read.window), b""
        if work.form.checkpoint_bytes:
            count, checkpoint = self._read_checkpoint(work, read, len(present))
        blocks: list[bytes] = []
        for file in present[:count]:
            if (block := self._load(file)) is None:
                # The rest is computed anyway. If it stayed, each prefill would repair only one damaged file.
                self._discard(work, read.names[len(blocks) :])
                return self._read(work, Read(read.names[: len(blocks)], read.window))
            blocks.append(block)
        self.stats.hits += bool(blocks)
        self.stats.hit_tokens += STATE_BLOCK * len(blocks)
        return Found(tuple(blocks), checkpoint, len(present))

    def _read_checkpoint(self, work: DiskWork, read: Read, present: int) -> tuple[int, bytes]:
        """Return the best checkpoint of the first ``present`` blocks, after the number of blocks that lead to it."""
        for number in checkpoint_order(min(present, OVERSIZE_FACTOR * read.window), read.window):
            if checkpoint := self._load(self._file(work, Item(read.names[number], checkpoint=True))):
                return number + 1, checkpoint
        return 0, b""

    # ------------------------------------------------------------ writing

    def _renew(self, file: BlockFile, seconds: float) -> bool:
        expires = file.expiry()
        if expires is None or not self._is_valid(expires):
            return False
        expires = max(expires, self._clock() + seconds)
        with suppress(OSError):
            os.utime(file.path, (expires, expires))
        return True

    def _write(self, work: DiskWork, write: Write) -> bool:
        file = self._file(work, write.item)
        if self._renew(file, write.seconds):  # Another session with this prefix was faster.
            return True
        expires = self._clock() + write.seconds
        try:
            create_folder(self.root, work.model)
            self._refresh()
            self._delete(file.path)
            if write.seconds <= 0 or not self._make_room(file.size, expires):
                return False
            file.write(write.data, expires)
        except (OSError, OverflowError) as error:  # The cipher takes at most 2 GiB.
            reason = getattr(error, "strerror", None) or str(error)
            if reason != self.stats.error:
                log.warning("cannot write to the disk cache in %s: %s", self.root, reason)
            self.stats.error = reason
            return False
        self.stats.error = None
        self.stats.bytes += file.size
        self._next_expiry = min(self._next_expiry, expires)
        if self._candidates and expires < self._candidates[0].expires:
            self._candidates = []
        return True

    # ------------------------------------------------------------ deleting

    def _discard(self, work: DiskWork, names: Iterable[bytes]) -> None:
        for name in names:
            for checkpoint in (False, True):
                self._delete(self._file(work, Item(name, checkpoint)).path)

    def _delete(self, path: Path) -> None:
        with suppress(OSError):
            size = path.lstat().st_size
            path.unlink()
            self.stats.bytes = max(0, self.stats.bytes - size)

    def _refresh(self) -> None:
        """Delete expired files and count the others, if any has expired or another process has deleted some."""
        now = self._clock()
        modified = self.root.stat().st_mtime_ns if self.root.exists() else None
        due = now >= max(self._next_expiry, self._swept_at + SWEEP_INTERVAL_S) or now < self._swept_at
        if not due and modified == self._root_modified:
            return
        size, next_expiry = 0, inf
        for entry in node_entries(self.root):
            if self._is_valid(entry.expires):
                size += entry.size
                next_expiry = min(next_expiry, entry.expires)
            else:
                self._delete(Path(entry.path))
        self.stats.bytes = size
        self._next_expiry = next_expiry
        self._swept_at = now
        self._root_modified = modified

    def _limit(self) -> int:
        existing = next(path for path in (self.root, *self.root.parents) if path.exists())
        available = shutil.disk_usage(existing).free + self.stats.bytes
        wanted = min(AUTO_MAX_BYTES, int(AUTO_SHARE * available)) if self._max_bytes is None else self._max_bytes
        return max(0, min(wanted, available - RESERVED_BYTES))

    def _make_room(self, size: int, expires: float) -> bool:
        """Evict files that expire sooner than a new one, and return whether it then fits. Raises OSError."""
        limit = self.stats.max_bytes = self._limit()
        if size > limit:
            return False
        while self.stats.bytes + size > limit:
            if not self._candidates:
                self._candidates = heapq.nsmallest(EVICTION_BATCH, node_entries(self.root))[::-1]
            if not self._candidates:  # Somebody else has deleted the files.
                self.stats.bytes = 0
                break
            if self._candidates[-1].expires >= expires:
                return False
            oldest = self._candidates.pop()
            with suppress(FileNotFoundError):
                if os.lstat(oldest.path).st_mtime == oldest.expires or not oldest.expires:  # It was not renewed since.
                    os.unlink(oldest.path)
                    self.stats.bytes -= oldest.size
        return True
