"""Write a session's state to disk while it is computed, so that an interrupted prefill continues (clause DK-2)."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from functools import partial

from dsdproto.registry import STATE_BLOCK
from dsdproto.roles.verifier._prefix_cache.disk import DiskQueue
from dsdproto.roles.verifier.session import Session
from dsdproto.roles.work import ExportItem
from dsdproto.state._disk import Item, Renew, Write

MIN_POSITIONS = 256
MIN_COMPUTE_S = 1.0
"""A prefix that is shorter or cheaper than these is not worth the writes."""
CHECKPOINT_INTERVAL_S = 60.0
"""Compute time between checkpoints, which is the most that an interruption loses."""
BLOCK_DISCOUNT = 1e-6
"""Share of the retention by which a block expires before the previous one. So a prefix is evicted from its end."""


@dataclass(slots=True, eq=False)
class Save:
    """The progress of storing one session's state. It can outlast the session."""

    session: Session
    disk: DiskQueue
    until: float
    """when the stored state expires"""
    window: int
    """blocks per read. Each window ends with a checkpoint, so that a long prefix can be read in bounded memory"""
    failed: bool = False
    _asked: bool = False
    _present: frozenset[Item] | None = None
    """what the disk already had; None until it has answered"""
    _blocks: int = 0
    """leading blocks that are stored or queued"""
    _tried: set[int] = field(default_factory=set)
    """positions whose checkpoint is stored, queued or unavailable"""
    _retry_after: int = 0
    """positions beyond which a block that the model could not export is tried again"""

    def renew(self, now: float) -> None:
        """Extend the life of what the disk has of the prefix, and learn what it lacks. Only the first call counts."""
        if self._asked:
            return
        self._asked = True
        end = self.session.chain.position
        places = [(at, False) for at in range(STATE_BLOCK, end + 1, STATE_BLOCK)]
        places += [(at, True) for at in self._planned(end)]
        items = tuple([(self._item(at, checkpoint), self._seconds(at, now)) for at, checkpoint in places])
        self.disk.enqueue(Renew(items), self._renewed)

    def _renewed(self, present: frozenset[Item] | None) -> None:
        self._present = present
        self.failed |= present is None
        self._skip_present()
        self.session.stored = self._blocks * STATE_BLOCK

    def _skip_present(self) -> None:
        names = self.session.block_names(self.disk.form)
        while self._blocks < len(names) and Item(names[self._blocks]) in (self._present or ()):
            self._blocks += 1

    @property
    def waiting(self) -> bool:
        """Whether the disk has yet to say what it lacks."""
        return self._asked and self._present is None

    def is_worthwhile(self, position_s: float) -> bool:
        """Return whether to write. ``position_s``: the model's compute time per position."""
        positions = self.session.chain.position
        expensive = positions >= MIN_POSITIONS and positions * position_s >= MIN_COMPUTE_S
        return expensive and self._present is not None and not self.failed

    def chunk_size(self, size: int) -> int:
        """Limit a prefill chunk to the end of its window, for a model that can export only its current checkpoint."""
        stride = self.window * STATE_BLOCK
        return min(size, stride - self.session.cached % stride) if self.disk.form.checkpoint_bytes else size

    def next_checkpoint(self, key: Hashable, computed: int, position_s: float) -> ExportItem | None:
        """Return a checkpoint that is due, given that the model has ``computed`` positions under ``key``."""
        if not self.disk.form.checkpoint_bytes:
            return None
        for at in self._planned(computed):
            if at not in self._tried:
                self._tried.add(at)
                if self._item(at, True) not in (self._present or ()):
                    return ExportItem(key, self.session.inputs[:at], checkpoint=True)
        latest = computed - computed % STATE_BLOCK
        if (latest - max(self._tried, default=0)) * position_s < CHECKPOINT_INTERVAL_S:
            return None
        self._tried.add(latest)
        return ExportItem(key, self.session.inputs[:latest], checkpoint=True)

    def next_block(self, key: Hashable, computed: int) -> ExportItem | None:
        """Return the next block to store. The arguments are those of :meth:`next_checkpoint`."""
        end = (self._blocks + 1) * STATE_BLOCK
        if computed < end or self.session.progress < self._retry_after:
            return None
        return ExportItem(key, self.session.inputs[:end])

    def exported(self, export: ExportItem, data: bytes | None, now: float) -> None:
        """Queue the write of an exported item. ``data`` is None if the model does not have it."""
        end = len(export.prefix)
        if data is not None:
            write = Write(self._item(end, export.checkpoint), data, self._seconds(end, now))
            self.disk.enqueue(write, partial(self._written, 0 if export.checkpoint else end))
        if export.checkpoint:
            return
        if data is None:
            self._retry_after = self.session.progress + 1
        else:
            self._blocks += 1
            self._skip_present()

    def _written(self, end: int, stored: bool | None) -> None:
        # Blocks after a gap would never be read.
        self.failed |= not stored
        if not self.failed:
            self.session.stored = max(self.session.stored, end)

    def _planned(self, end: int) -> list[int]:
        """Return the positions up to ``end`` that should have a checkpoint."""
        if not self.disk.form.checkpoint_bytes:
            return []
        stride = self.window * STATE_BLOCK
        return [*range(stride, end + 1, stride), *[at for at in self.session.branches if at <= end]]

    def _item(self, end: int, checkpoint: bool) -> Item:
        return Item(self.session.block_names(self.disk.form)[end // STATE_BLOCK - 1], checkpoint)

    def _seconds(self, end: int, now: float) -> float:
        return (self.until - now) * (1 - BLOCK_DISCOUNT * end / STATE_BLOCK)
