"""Perform a verifier's disk operations, within a size limit. Every fault is a cache miss (clause DK-5).

A file's priority is its usage score, scaled by the compute time that a byte of its model's state saves. The lowest is
evicted first, and only for a file with a higher one.
"""

from __future__ import annotations

import heapq
import logging
import os
import shutil
import threading
import time
from bisect import insort
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from itertools import takewhile
from math import inf, log2
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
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
    Supersede,
    Use,
    Write,
    checkpoint_order,
)
from dsdpsystem._files import drop_from_page_cache
from reference_nodes.disk_cache import files
from reference_nodes.disk_cache.budget import DAY_S, WriteBudget
from reference_nodes.disk_cache.files import BlockFile, model_folder, node_entries, read_cost, read_usage
from reference_nodes.disk_cache.settings import DAILY_WRITE_BYTES
from reference_nodes.disk_cache.usage import Usage, add_scores, client_bits, score_of

log = logging.getLogger("dsdp.cache")

AUTO_MAX_BYTES = 20 * 10**9
AUTO_SHARE = 0.1
"""The default size is this share of the free space, up to the maximum above."""
RESERVED_BYTES = 10**9
"""Free space that the cache never takes, whatever its size."""
EVICTION_BATCH = 256
"""Candidates for eviction that one scan of the files collects."""
MAX_GHOSTS = 8192
"""Absent files whose scores are remembered, so that a prefix that keeps returning gets into a full cache."""
SCORE_STEP = 1e-7
"""Score by which an item ranks below the one before it, so that a prefix is evicted from its end."""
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
    paused: str | None = None
    """why no write is attempted"""
    written_today: int = 0
    """bytes that count against the write budget, including those before a restart"""


class _Candidate(NamedTuple):
    priority: float
    score: float
    size: int
    path: str


class DiskStore:
    """One node's disk cache, which all of its models share.

    :param max_bytes: None derives it from the free space.
    :param max_retention_s: files that were written under a higher limit, and expire later than this, are deleted.
    :param daily_write_bytes: writing pauses when it has reached this.
    """

    inline = False

    def __init__(
        self,
        root: Path,
        max_bytes: int | None,
        max_retention_s: float,
        clock: Callable[[], float] = time.time,
        daily_write_bytes: int = DAILY_WRITE_BYTES,
    ) -> None:
        self.root = root
        self.stats = DiskStats(max_bytes=max_bytes or 0)
        self._max_bytes = max_bytes
        self._max_retention_s = max_retention_s
        self._clock = clock
        self._lock = threading.Lock()
        self._candidates: list[_Candidate] = []
        """the next files to evict, in order"""
        self._ghosts = OrderedDict[str, float]()
        self._budget = WriteBudget(root / "written", daily_write_bytes)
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
                case Renew() as renew:
                    return frozenset(self._renew(work, renew))
                case Supersede(items):
                    for path in (self._file(work, item).path for item in items):
                        if not read_usage(path).pinned:
                            self._delete(path)
                case Write() as write:
                    return self._write(work, write)
                case Discard(names):
                    self._discard(work, names)

    def clear(self, clients: Iterable[bytes]) -> int:
        """Delete the files that these clients may have used, and return the bytes freed. Raises OSError."""
        filters = [*map(client_bits, clients)]
        freed = 0
        with self._lock:
            for entry in node_entries(self.root):
                users = read_usage(entry.path).clients
                if any(users & bits == bits for bits in filters):
                    Path(entry.path).unlink(missing_ok=True)
                    freed += entry.size
                    self.stats.bytes = max(0, self.stats.bytes - entry.size)
        return freed

    def why_paused(self) -> str | None:
        """Return why nothing can be stored at present, or None."""
        if self._max_bytes == 0:
            return None
        if self._budget.spent(self._clock()) >= self._budget.max_bytes:
            return f"the daily write budget of {self._budget.max_bytes / 1e9:g} GB is used up (--disk-cache-writes)"
        with suppress(OSError):
            if os.access(self._existing_folder(), os.W_OK):
                return None if self._limit() else f"the disk has less than {RESERVED_BYTES / 1e9:g} GB of free space"
        return "the cache folder cannot be written"

    async def maintain(self) -> None:
        """Delete expired files until cancelled (clause DK-4), and notice when a command has cleared the cache."""
        while True:
            await trio.to_thread.run_sync(self.sweep, abandon_on_cancel=True)
            await trio.sleep(POLL_S)
            while not (self.stats.bytes or self.stats.paused):
                await trio.sleep(POLL_S)

    def sweep(self) -> None:
        """Do one round of :meth:`maintain` in the calling thread."""
        with self._lock, suppress(OSError):
            self._refresh()
            self._update_stats()
            self._make_room(0, inf)

    def _update_stats(self) -> None:
        self.stats.paused = self.why_paused()
        self.stats.written_today = self._budget.spent(self._clock())

    def _file(self, work: DiskWork, item: Item) -> BlockFile:
        size = work.form.checkpoint_bytes if item.checkpoint else work.form.block_bytes
        return BlockFile(model_folder(self.root, work.model), item, size)

    def _is_valid(self, path: str | Path, expires: float | None) -> bool:
        """Return whether a file may be used. If the clock was set back by up to a day, correct its expiry."""
        now = self._clock()
        if expires is None or not 0 < expires - now <= self._max_retention_s + DAY_S:
            return False
        if expires - now <= self._max_retention_s + CLOCK_SLACK_S:
            return True
        with suppress(OSError):
            if (retention_s := read_usage(path).retention_s) <= self._max_retention_s + CLOCK_SLACK_S:
                os.utime(path, (now + retention_s, now + retention_s))
                self._next_expiry = min(self._next_expiry, now + retention_s)
                return True
        return False

    def _has(self, file: BlockFile) -> bool:
        return self._is_valid(file.path, file.expiry())

    # ------------------------------------------------------------ reading

    def _load(self, file: BlockFile) -> bytes | None:
        data = self._load_into(file, _buffer(file.size)) if self._has(file) else None
        return None if data is None else bytes(data)

    def _load_into(self, file: BlockFile, buffer: memoryview) -> memoryview | None:
        data = file.read_into(buffer)
        if data is None:
            log.warning("%s is damaged, so its part of the prompt is computed again", file.path)
            self.stats.damaged += 1
            self._delete(file.path)
        return data

    def _read(self, work: DiskWork, read: Read) -> Found:
        present = [*takewhile(self._has, (self._file(work, Item(name)) for name in read.names))]
        count, checkpoint = min(len(present), read.window), b""
        if work.form.checkpoint_bytes:
            count, checkpoint = self._read_checkpoint(work, read, len(present))
        blocks: list[memoryview] = []
        buffer = _buffer(sum(file.size for file in present[:count]))
        for number, file in enumerate(present[:count]):
            if (block := self._load_into(file, buffer[number * work.form.block_bytes :])) is None:
                # The rest is computed anyway. If it stayed, each prefill would repair only one damaged file.
                self._discard(work, read.names[len(blocks) :])
                return self._read(work, Read(read.names[: len(blocks)], read.window))
            blocks.append(block)
            drop_from_page_cache(file.path)  # A second copy in memory would only displace the weights.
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

    def _renew(self, work: DiskWork, renew: Renew) -> Iterator[Item]:
        """Record a use of each item, and yield those that are stored."""
        combine = max if renew.use.counted else add_scores
        score = score_of(renew.use.weight, self._clock())
        for item in renew.items:
            score -= SCORE_STEP
            file = self._file(work, item)
            if self._has(file):
                usage = read_usage(file.path)
                self._extend(file, usage._replace(score=combine(usage.score, score)), renew.seconds, renew.use)
                yield item
            else:
                self._add_ghost(str(file.path), combine(self._ghosts.pop(str(file.path), -inf), score))

    def _extend(self, file: BlockFile, usage: Usage, seconds: float, use: Use) -> None:
        clients = usage.clients | client_bits(use.client)
        usage = usage._replace(retention_s=max(usage.retention_s, seconds), clients=clients)
        with suppress(OSError):
            before = file.path.lstat()
            file.update(usage, max(before.st_mtime, self._clock() + seconds))
            self.stats.bytes += file.size - before.st_size

    def _add_ghost(self, path: str, score: float) -> None:
        self._ghosts[path] = score
        if len(self._ghosts) > MAX_GHOSTS:
            self._ghosts.popitem(last=False)

    def _cost(self, work: DiskWork, position_s: float) -> float:
        """Return a model's cost per byte, and save it if it has changed by more than noise. Raises OSError."""
        folder = model_folder(self.root, work.model)
        saved = read_cost(folder)
        cost = position_s * STATE_BLOCK / work.form.block_bytes
        if not cost or 2 / 3 < cost / saved < 3 / 2:
            return saved
        (folder / files.COST_FILE).write_text(repr(cost), "ascii")
        self._candidates = []
        return cost

    def _write(self, work: DiskWork, write: Write) -> bool:
        file = self._file(work, write.item)
        if self._has(file):  # Another session with this prefix was faster.
            self._extend(file, read_usage(file.path), write.seconds, write.use)
            return True
        now = self._clock()
        expires = now + write.seconds
        score = self._ghosts.get(str(file.path)) or score_of(write.use.weight, now)
        if write.after is not None:
            score = min(score, read_usage(self._file(work, write.after).path).score - SCORE_STEP)
        if write.seconds <= 0 or score == -inf:
            return False
        try:
            files.create_folder(self.root, work.model)
            self._refresh()
            self._update_stats()
            self._delete(file.path)
            priority = score + log2(self._cost(work, write.position_s))
            if self.stats.paused or not self._make_room(file.size, priority):
                return False
            self._budget.spend(file.size, now)
            file.write(write.data, Usage(score, write.seconds, write.pinned, client_bits(write.use.client)), expires)
        except (OSError, OverflowError) as error:  # The cipher takes at most 2 GiB.
            reason = getattr(error, "strerror", None) or str(error)
            if reason != self.stats.error:
                log.warning("cannot write to the disk cache in %s: %s", self.root, reason)
            self.stats.error = reason
            return False
        self.stats.error = None
        self.stats.bytes += file.size
        self._next_expiry = min(self._next_expiry, expires)
        self._ghosts.pop(str(file.path), None)
        if self._candidates and priority < self._candidates[-1].priority:
            insort(self._candidates, _Candidate(priority, score, file.size, str(file.path)))
            del self._candidates[EVICTION_BATCH:]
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
        size = 0
        self._root_modified = None  # Scan again if this scan fails.
        self._next_expiry = inf
        for entry in node_entries(self.root):
            if self._is_valid(entry.path, entry.expires):
                size += entry.size
                self._next_expiry = min(self._next_expiry, entry.expires)
            else:
                self._delete(Path(entry.path))
        self.stats.bytes = size
        self._swept_at = now
        self._root_modified = modified

    def _existing_folder(self) -> Path:
        return next(path for path in (self.root, *self.root.parents) if path.exists())

    def _limit(self) -> int:
        available = shutil.disk_usage(self._existing_folder()).free + self.stats.bytes
        wanted = min(AUTO_MAX_BYTES, int(AUTO_SHARE * available)) if self._max_bytes is None else self._max_bytes
        return max(0, min(wanted, available - RESERVED_BYTES))

    def _scan(self) -> Iterator[_Candidate]:
        for folder in files.subfolders(self.root):
            scale = log2(read_cost(folder))
            for entry in files.entries(folder):
                score = read_usage(entry.path).score
                yield _Candidate(score + scale, score, entry.size, entry.path)

    def _make_room(self, size: int, priority: float) -> bool:
        """Evict files of a lower priority than a new one, and return whether it then fits. Raises OSError."""
        limit = self.stats.max_bytes = self._limit()
        if size > limit:
            raise OSError(f"a block or checkpoint of {size:,} bytes exceeds its size of {limit:,} (--disk-cache)")
        while self.stats.bytes + size > limit:
            self._candidates = self._candidates or heapq.nsmallest(EVICTION_BATCH, self._scan())
            if not self._candidates:  # Somebody else has deleted the files.
                self.stats.bytes = 0
                break
            if self._candidates[0].priority >= priority:
                return False
            lowest = self._candidates.pop(0)
            score = read_usage(lowest.path).score
            if score == lowest.score:
                with suppress(FileNotFoundError):
                    os.unlink(lowest.path)
                    self.stats.bytes -= lowest.size
                self._add_ghost(lowest.path, score)
            elif score > lowest.score:  # It was used since the scan, but may still be the lowest.
                self._candidates = []
        return True


def _buffer(size: int) -> memoryview:
    """Return uninitialized memory. NumPy asks for huge pages, without which page faults cost more than decrypting."""
    return np.empty(size, np.uint8).data
