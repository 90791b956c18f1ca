"""Write a session's state to disk while it is computed, so that an interrupted prefill continues (clause DK-2)."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from functools import partial

from dsdproto.policy._prefill_chunking import MIN_CHUNK
from dsdproto.registry import STATE_BLOCK
from dsdproto.roles.verifier._prefix_cache.disk import DiskQueue
from dsdproto.roles.verifier._prefix_cache.entries import ATTENTION_POSITIONS
from dsdproto.roles.verifier.session import Session
from dsdproto.roles.work import ExportItem
from dsdproto.state._disk import Item, Renew, Supersede, Use, Write
from dsdproto.state.names import KvFormat, next_name

MIN_POSITIONS = 256
MIN_COMPUTE_S = 1.0
"""A prefix that is shorter or cheaper than these is not worth the writes."""
CHECKPOINT_INTERVAL_S = 60.0
"""Compute time between checkpoints, which is the most that an interruption loses."""
CHECKPOINT_BYTES_PER_S = 10**8
"""Bytes of a checkpoint that are worth writing for each second of computing since the previous one."""


def partial_end(session: Session, form: KvFormat) -> int:
    """Return the end of the system prompt if it is worth a block of its own (clause DK-7), or else 0."""
    end = min(session.hints, default=0)
    useful = STATE_BLOCK < end < len(session.contract.prompt) and end % STATE_BLOCK >= MIN_CHUNK
    return end if useful and not form.checkpoint_bytes else 0


def name_at(session: Session, form: KvFormat, end: int) -> bytes:
    """Return the name of the 64 positions before ``end``, which need not be a block boundary."""
    blocks, rest = divmod(end, STATE_BLOCK)
    name = session.block_names(form)[blocks - 1]
    return next_name(name, session.inputs[end - rest : end]) if rest else name


@dataclass(slots=True, eq=False)
class Save:
    """The progress of storing one session's state. It can outlast the session."""

    session: Session
    disk: DiskQueue
    until: float
    """when the stored state expires"""
    window: int
    """blocks per read. Each window ends with a checkpoint, so that a long prefix can be read in bounded memory"""
    counted: bool = False
    """whether an earlier save has counted this session's use"""
    failed: bool = False
    _asked: bool = False
    _present: frozenset[Item] | None = None
    """what the disk already had; None until it has answered"""
    _blocks: int = 0
    """leading blocks that are stored or queued"""
    _tried: set[int] = field(default_factory=set)
    """positions whose checkpoint or partial block needs no further attempt"""
    _checkpoints: list[int] = field(default_factory=list)
    """positions whose checkpoint is stored or queued"""
    _retry_after: int = 0
    """positions beyond which a block that the model could not export is tried again"""

    def renew(self, now: float) -> None:
        """Extend the life of what the disk has of the prefix, and learn what it lacks. Only the first call counts."""
        if self._asked:
            return
        self._asked = True
        form = self.disk.form
        ends = [*range(STATE_BLOCK, self.session.chain.position + 1, STATE_BLOCK)]
        places = [(at, False) for at in (*ends, partial_end(self.session, form)) if at]
        places += [(at, True) for at in ends if form.checkpoint_bytes]
        items = tuple([self._item(*place) for place in sorted(places)])
        self.disk.enqueue(Renew(items, self.until - now, self._use), partial(self._renewed, ends))

    @property
    def _use(self) -> Use:
        return Use(self.session.client, 1 + self.session.chain.position / 2 / ATTENTION_POSITIONS, self.counted)

    def _renewed(self, ends: list[int], present: frozenset[Item] | None) -> None:
        self._present = present
        self.failed |= present is None
        self._checkpoints = [at for at in ends if self._item(at, True) in (present or ())]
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
                if self._needs_checkpoint(at, position_s):
                    return ExportItem(key, self.session.inputs[:at], checkpoint=True)
        latest = computed - computed % STATE_BLOCK
        if (latest - max([0, *self._tried, *self._checkpoints])) * position_s < CHECKPOINT_INTERVAL_S:
            return None
        self._tried.add(latest)
        return ExportItem(key, self.session.inputs[:latest], checkpoint=True)

    def _needs_checkpoint(self, at: int, position_s: float) -> bool:
        """Return whether a planned checkpoint saves enough, compared with resuming from the one before it."""
        previous = self._checkpoint_for(at)
        if not previous or at % (self.window * STATE_BLOCK) == 0:
            return at != previous
        near_previous_turn = at - previous < MIN_POSITIONS and self._item(previous, True) in (self._present or ())
        if near_previous_turn and at != self.session.branches[-1]:
            return False  # This one would only serve an edit of the last turn.
        needed_s = max(MIN_COMPUTE_S, self.disk.form.checkpoint_bytes / CHECKPOINT_BYTES_PER_S)
        return (at - previous) * position_s >= needed_s

    def _checkpoint_for(self, position: int) -> int:
        return max([at for at in self._checkpoints if at <= position], default=0)

    def next_block(self, key: Hashable, computed: int) -> ExportItem | None:
        """Return the next block to store. The arguments are those of :meth:`next_checkpoint`."""
        end = partial_end(self.session, self.disk.form)
        if 0 < end <= self.session.cached and end // STATE_BLOCK <= self._blocks and end not in self._tried:
            self._tried.add(end)
            if self._item(end, False) not in (self._present or ()):
                return ExportItem(self.session.key, self.session.inputs[:end])
        end = (self._blocks + 1) * STATE_BLOCK
        if computed < end or self.session.progress < self._retry_after:
            return None
        return ExportItem(key, self.session.inputs[:end])

    def exported(self, export: ExportItem, data: bytes | None, position_s: float, now: float) -> None:
        """Queue the write of an exported item. ``data`` is None if the model does not have it."""
        end = len(export.prefix)
        if data is not None:
            previous = 0 if export.checkpoint else (end - 1) // STATE_BLOCK * STATE_BLOCK
            write = Write(
                self._item(end, export.checkpoint),
                data,
                self.until - now,
                self._use,
                after=self._item(previous, False) if previous else None,
                position_s=position_s,
                pinned=end == self.session.shared_branch,
            )
            self.disk.enqueue(write, partial(self._written, end, export.checkpoint))
            if export.checkpoint:
                self._checkpoints.append(end)
        if export.checkpoint or end % STATE_BLOCK:
            return
        if data is None:
            self._retry_after = self.session.progress + 1
        else:
            self._blocks += 1
            self._skip_present()

    def _written(self, end: int, checkpoint: bool, stored: bool | None) -> None:
        # Blocks after a gap would never be read.
        self.failed |= not stored
        if self.failed:
            return
        if checkpoint:
            self._supersede(end)
        else:
            self.session.stored = max(self.session.stored, end)

    def _supersede(self, end: int) -> None:
        """Delete the checkpoints before a new one at ``end``, except those from which a prompt may yet resume.

        The nearest stays too: the new one's blocks may not be written yet, and other prompts may continue that text.
        """
        needed = [self._checkpoint_for(at) for at in (*self._planned(end), end - 1)]
        if old := [at for at in self._checkpoints if at < end and at not in needed]:
            self._checkpoints = [at for at in self._checkpoints if at not in old]
            self.disk.enqueue(Supersede(tuple([self._item(at, True) for at in old])))

    def _planned(self, end: int) -> list[int]:
        """Return the positions up to ``end`` that should have a checkpoint."""
        if not self.disk.form.checkpoint_bytes:
            return []
        stride = self.window * STATE_BLOCK
        return sorted([*range(stride, end + 1, stride), *[at for at in self.session.branches if at <= end]])

    def _item(self, end: int, checkpoint: bool) -> Item:
        return Item(name_at(self.session, self.disk.form, end), checkpoint)
