"""The layout without batch invariance: all sessions are sequences of one context, which is allocated once.

A session is either *resident* or *swapped out* to system memory. It is swapped out when others need its cells or its
sequence id, and when it is idle while another starts, because attention spans all cells in use. The node's prefix cache
decides which sessions to keep (see `layout`). This module evicts one only if system memory cannot hold it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Hashable, Mapping
from dataclasses import dataclass, replace

from dsdpmodels.base import BackendError, CacheFull, Counters
from dsdproto.roles.work import CacheLayout

from ._checkpoints import Checkpoints
from ._rollback import drop_rejected_drafts
from ._shape import OUTPUT_ROWS
from .model import Context, SavedSequence
from .sessions import Session

MIN_IDLE_CELLS = 128
"""Idle sessions stay resident while they hold fewer cells than this, which hardly slow a pass down."""
NO_SEQUENCE = -1
log = logging.getLogger("dsdp.models")


@dataclass(frozen=True, slots=True)
class SwapSpace:
    """The system memory for swapped-out sessions, and what they take of it."""

    max_bytes: int
    position_bytes: int
    checkpoint_bytes: int = 0


@dataclass(slots=True, eq=False)
class _Entry:
    session: Session[Context]
    saved: SavedSequence | None = None
    """Its state, while it is swapped out."""
    idle: bool = False
    """Whether it is only a cached prefix."""
    started: bool = False
    """Whether idle sessions have made way for it."""

    @property
    def resident(self) -> bool:
        return self.session.sequence != NO_SEQUENCE

    @property
    def checkpoint_bytes(self) -> int:
        return sum(state.nbytes for state in self.session.marks.states.values())


class SharedSessions:
    """All sessions of a model, with the interface of `Sessions`. A fork is counted as a full copy."""

    def __init__(self, context: Context, swap: SwapSpace, counters: Counters) -> None:
        assert context.shared is not None
        self.context, self._swap, self._counters = context, swap, counters
        self.most = context.shared.sessions
        self._entries: dict[Hashable, _Entry] = {}  # least recently used first
        self._resident: dict[int, _Entry] = {}  # by sequence id
        self.lost: set[Hashable] = set()
        """Sessions whose cache was lost in a failure. See `RecomputesLostCache`."""

    @property
    def free(self) -> int:
        """Cells that no session holds."""
        return self.context.positions - sum(len(entry.session.chain) for entry in self._resident.values())

    @property
    def layout(self) -> CacheLayout:
        """What cached prefixes cost."""
        swap = self._swap
        # A prefix of such a model has its current state, and at least the checkpoint at the end of its prompt.
        sequences = self.most + swap.max_bytes // (2 * swap.checkpoint_bytes) if swap.checkpoint_bytes else None
        return CacheLayout(max_sequences=sequences, swap_positions=swap.max_bytes // swap.position_bytes)

    @property
    def swapped_bytes(self) -> int:
        """System memory that swapped-out sessions take."""
        return sum(entry.saved.nbytes + entry.checkpoint_bytes for entry in self._entries.values() if entry.saved)

    def recover(self) -> None:
        """If the context has failed, evict the resident sessions and reopen it. Raises BackendError."""
        if self.context.failure:
            text = "%s; recreating the backend, and computing its sessions again"
            log.log(self.context.failure_log_level, text, self.context.failure)
            for key in [key for key, entry in self._entries.items() if entry.resident]:
                self._evict(key)
            self.context.reopen()

    def get(self, key: Hashable) -> Session[Context] | None:
        """Return the session, which need not be resident, or None if it has no cache."""
        entry = self._entries.get(key)
        return None if entry is None else entry.session

    def ensure(self, key: Hashable) -> Session[Context]:
        """Like `get`, but create an empty session if there is none."""
        if key not in self._entries:
            self._entries[key] = _Entry(Session(self.context, sequence=NO_SEQUENCE))
        return self._entries[key].session

    def drop(self, key: Hashable) -> None:
        """Remove a session."""
        entry = self._entries.pop(key, None)
        if entry is not None and entry.resident:
            self._vacate(entry)
            if self.context.failure:
                self.lost.add(key)

    def rename(self, key: Hashable, new: Hashable) -> None:
        """Transfer the cache of session `key` to session `new`."""
        if key != new:
            self.drop(new)
            if entry := self._entries.pop(key, None):
                entry.idle = entry.started = False
                self._entries[new] = entry

    def mark_idle(self, key: Hashable) -> None:
        """Record that a session has ended, and stays only as a cached prefix."""
        if entry := self._entries.get(key):
            entry.idle = True

    def is_oversized(self, session: Session[Context], need: int) -> bool:
        """Return whether a session exceeds `need` positions by more than a round's drafts."""
        return len(session.chain) > need + OUTPUT_ROWS

    def shrink(self, session: Session[Context], need: int) -> None:
        """Do nothing, because truncation has freed the cells."""

    def before_pass(self, sessions: Collection[Session[Context]]) -> None:
        """Prepare the other sessions for a pass or a restore that writes to these.

        It can overwrite the window cells that their rollback needs. A pass over several sequences also moves the
        recurrent states between them, without their snapshots.
        """
        context = self.context
        if context.model.window or (context.snapshots and (len(sessions) > 1 or context.undoes_last_pass_only)):
            for sequence in self._resident.keys() - {session.sequence for session in sessions}:
                drop_rejected_drafts(self._resident[sequence].session)

    def can_share_cells(self, source: Hashable, length: int) -> bool:
        """Return whether a fork of `length` positions of session `source` needs no copy."""
        fits = len(self._resident) < self.most and length <= self.free
        return fits and self._entries[source].resident and not self.context.model.chains_only

    def fork(self, key: Hashable, source: Hashable, need: int, rewind: Callable[[Session[Context]], None]) -> None:
        """Make `key` a copy of `source`, of which `rewind` keeps fewer than `need` positions. Raises BackendError."""
        other = self._entries[source]
        if not other.session.chain:
            return
        length = min(need, len(other.session.chain))
        shares_cells = self.can_share_cells(source, length)
        saved = None if shares_cells else other.saved or self._save(other)
        session = self.ensure(key)
        entry = self._entries[key]
        entry.saved = saved
        session.extend(other.session.chain[: length if shares_cells else None])
        session.marks = replace(other.session.marks, states=dict(other.session.marks.states))
        session.marks.mark_compacted(len(session.chain))
        try:
            if shares_cells:
                self._swap_in(key)
                self.context.share(other.session.sequence, session.sequence, length)
            else:
                self.reserve({key: 0})
            rewind(session)
        except BaseException:
            self.drop(key)
            raise

    def reserve(self, needs: Mapping[Hashable, int]) -> list[Session[Context]]:
        """Make these sessions resident, with the cells that each needs. Raises CacheFull without changing anything.

        A session whose copy cannot be loaded comes back empty.
        """
        if len(needs) > self.most:
            raise CacheFull(f"this call has {len(needs)} sessions, memory holds {self.most}; split the batch")
        lengths = {key: len(self._entries[key].session.chain) for key in needs if key in self._entries}
        # Sessions with snapshots are filled to the same number of rows.
        total = sum(max(need + self.context.snapshots, lengths.get(key, 0)) for key, need in needs.items())
        if total > self.context.positions:
            raise CacheFull(
                f"this call needs {total} cache positions, there are {self.context.positions}; split the batch, or "
                "start the node with a larger cache"
            )
        sessions = [self.ensure(key) for key in needs]
        entries = {key: self._entries.pop(key) for key in needs}  # out of the reach of evictions
        try:
            self._make_room(total, len(needs))
            if any(not (entry.idle or entry.started) for entry in entries.values()):
                self._swap_out_idle()
        finally:
            self._entries |= entries
        for key, entry in entries.items():
            entry.started = True
            if not entry.resident:
                self._swap_in(key)
        return sessions

    admit = reserve

    def peek(self, key: Hashable) -> Session[Context] | None:
        """Return a session as a resident one, or None if it has no cache or would displace a running session."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        staying = [entry, *(each for each in self._resident.values() if each is not entry and not each.idle)]
        cells = sum(len(each.session.chain) for each in staying)
        return self.reserve({key: 0})[0] if len(staying) <= self.most and cells <= self.context.positions else None

    def _make_room(self, cells: int, sequences: int) -> None:
        others = [(key, entry) for key, entry in self._entries.items() if entry.resident]
        others.sort(key=lambda each: not each[1].idle)
        cells += sum(len(entry.session.chain) for _, entry in others)
        while cells > self.context.positions or sequences + len(others) > self.most:
            key, entry = others.pop(0)
            cells -= len(entry.session.chain)
            self._swap_out(key)

    def _swap_out_idle(self) -> None:
        idle = {key: entry for key, entry in self._entries.items() if entry.idle and entry.resident}
        if sum(len(entry.session.chain) for entry in idle.values()) >= MIN_IDLE_CELLS:
            for key, entry in idle.items():
                if self.swapped_bytes + self._swap_bytes(entry) <= self._swap.max_bytes:
                    self._swap_out(key)

    def _swap_bytes(self, entry: _Entry) -> int:
        swap = self._swap
        return len(entry.session.chain) * swap.position_bytes + swap.checkpoint_bytes + entry.checkpoint_bytes

    def _swap_out(self, key: Hashable) -> None:
        """Move a session to system memory, in place of the least recently used ones. Evict it if that fails."""
        entry = self._entries[key]
        left = self._swap.max_bytes - self._swap_bytes(entry)
        if left < 0:
            self._evict(key)
            return
        while self.swapped_bytes > left:
            swapped = [other for other, each in self._entries.items() if each.saved]
            self._evict(min(swapped, key=lambda other: not self._entries[other].idle))
        try:
            entry.saved = self._save(entry)
        except BackendError as error:
            log.warning("evicting a cached prefix: %s", error)
            self._evict(key)
            return
        self._vacate(entry)
        entry.session.logits = {}
        entry.session.marks.mark_compacted(len(entry.session.chain))

    def _save(self, entry: _Entry) -> SavedSequence:
        if self.context.model.needs_checkpoints:
            drop_rejected_drafts(entry.session)
        return self.context.save(entry.session.sequence)

    def _swap_in(self, key: Hashable) -> None:
        entry = self._entries[key]
        session, saved = entry.session, entry.saved
        session.sequence = min(set(range(self.most)) - self._resident.keys())
        self._resident[session.sequence] = entry
        entry.saved = None
        if saved is None:
            return
        try:
            self.before_pass([session])
            self.context.load(saved, session.sequence)
        except BackendError as error:
            log.warning("computing a cached prefix again: %s", error)
            self.context.cut(session.sequence)
            session.truncate(0)
            session.marks = Checkpoints()
            self.lost.add(key)

    def _vacate(self, entry: _Entry) -> None:
        self.context.cut(entry.session.sequence)
        del self._resident[entry.session.sequence]
        entry.session.sequence = NO_SEQUENCE

    def _evict(self, key: Hashable) -> None:
        self.drop(key)
        self._counters.evictions += 1
