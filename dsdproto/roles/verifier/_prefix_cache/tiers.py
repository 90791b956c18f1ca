"""The owner of a verifier's prefix cache.

A new session takes the longest prefix from memory, extends it from disk, and then asks peers while it computes the
rest. State from disk and peers enters the model in the same way, with the boundary check of clause ST-10.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from dsdproto._scheduler.estimates import Ratio
from dsdproto.effects import Computed, Effect, Event, Key, LinkDown, LinkUp, Received, SetTimer, TimerFired, Unreached
from dsdproto.policy._prefill_chunking import MIN_CHUNK
from dsdproto.registry import STATE_BLOCK
from dsdproto.roles.verifier._prefix_cache.disk import DISK, DiskQueue
from dsdproto.roles.verifier._prefix_cache.downloads import Exchange
from dsdproto.roles.verifier._prefix_cache.entries import RETENTION_S, RETURN_SECONDS, TEMPLATE_TAIL
from dsdproto.roles.verifier._prefix_cache.memory import PrefixReuse
from dsdproto.roles.verifier._prefix_cache.saving import MIN_POSITIONS, Save, name_at, partial_end
from dsdproto.roles.verifier._prefix_cache.uploads import SENT_TIMER, TIMEOUT_TIMER, Prefix
from dsdproto.roles.verifier.config import VerifierConfig
from dsdproto.roles.verifier.followers import Followers
from dsdproto.roles.verifier.session import CacheJob, Session
from dsdproto.roles.work import ExportItem, PrefillItem, ScoreItem, VerifyDone, VerifyWork
from dsdproto.state._disk import Discard, Found, Get, Read
from dsdproto.state._sender import split_names
from dsdproto.wire.messages import Fetch

FORGET = "forget"
"""Timer: a cached prefix has expired."""
MAX_QUEUED_BYTES = 32 << 20
"""Bytes in the write queue above which no block is exported. Blocks can wait in the model."""
MAX_QUEUED_CHECKPOINTS = 2
"""Checkpoints that may be queued on top of that. They cannot wait, because the model soon drops them."""
MAX_BUFFERS = 2
"""Reads whose blocks may be in memory, for all sessions: the disk fills one while the model imports the other."""
EXPORTS_PER_PASS = 2
"""Blocks that are exported for the disk between two forward passes, and one more for each further block in a pass."""

Locate = Callable[[Session], tuple[Hashable, int]]
"""Returns the key under which the model has a session's state, and its number of positions."""


@dataclass(frozen=True, slots=True)
class _Buffer:
    """The result of a read from position ``start`` on."""

    start: int
    read: Read
    found: Found

    @property
    def end(self) -> int:
        return self.start + STATE_BLOCK * len(self.found.blocks)


@dataclass(slots=True, eq=False)
class _Lookup:
    """A session on its way through the tiers."""

    session: Session
    confirmed: bool
    """whether ``session.cached`` is exact. A model with checkpoints may resume before the end of a match in memory,
    and one that swaps may have run out of memory for it"""
    on_disk: bool
    """whether the disk may have more whole blocks"""
    asked_peers: bool = False
    partial_end: int = 0
    """end of a partial block that is yet to be tried"""
    buffers: list[_Buffer] = field(default_factory=list)
    """what was read, until the model has imported it"""


@dataclass(slots=True)
class Tiers:
    """The verifier's only access to the tiers. It calls :meth:`advance` after each event, and runs :meth:`next_job`."""

    config: VerifierConfig
    memory: PrefixReuse
    peers: Exchange
    disk: DiskQueue | None = None
    _lookups: dict[Key, _Lookup] = field(default_factory=dict)
    _saves: dict[Key, Save] = field(default_factory=dict)
    _position_s: Ratio = field(default_factory=Ratio)
    _timers: list[Effect] = field(default_factory=list)
    _exports: int = 0
    """blocks exported for the disk since the last forward pass, less the further blocks that it computed"""

    def __post_init__(self) -> None:
        form = self.memory.cache.form = self.config.state or self.config.local_state
        if form is not None and self.config.disk:
            self.disk = DiskQueue(self.config.offer.name, form)

    @property
    def _has_checkpoints(self) -> bool:
        form = self.memory.cache.form
        return form is not None and form.checkpoint_bytes > 0

    def _window(self, disk: DiskQueue) -> int:
        return max(1, self.config.transferring.most_bytes // disk.form.block_bytes)

    def _retention_s(self, session: Session) -> float:
        return min(session.retention_s or RETENTION_S, self.config.max_retention_s)

    def handle(self, event: Event, sessions: Iterable[Session], now: float) -> bool:
        """Handle an event of the disk or of the state plane. Return False for any other."""
        match event:
            case Received() if event.link in self.peers.links:
                self.peers.received(event, self.prefixes(event.message, sessions), now)
            case Computed(job=tag) | TimerFired(key=tag) if tag == DISK and self.disk is not None:
                self.disk.handle(event, now)
            case TimerFired(key=(tag, _) | tag) if tag in (SENT_TIMER, TIMEOUT_TIMER):
                self.peers.fired(event.key, now)
            case LinkUp(state=True):
                self.peers.up(event, now)
            case LinkDown() if event.link in self.peers.links:
                self.peers.down(event.link, now)
            case Unreached():
                self.peers.unreached(event.node_id, now)
            case _:
                return False
        return True

    # ------------------------------------------------------------ sessions

    def start(self, session: Session, running: Iterable[Session], now: float) -> None:
        """Begin the lookup for a session that was just admitted or readmitted."""
        self.memory.go_on(session, running if self.config.shares else None)
        if self._has_checkpoints and (self.config.state or len(session.contract.prompt) >= MIN_POSITIONS):
            prompt = len(session.contract.prompt)
            hints = sorted([at for at in session.hints if STATE_BLOCK <= at < prompt])
            session.branches = _boundaries([*hints[:1], *hints[-1:], prompt - TEMPLATE_TAIL])
        self._begin_save(session, now)
        may_have_less = self._has_checkpoints or self.config.cache_layout.swap_positions > 0
        lookup = _Lookup(session, not (may_have_less and session.covered), session.key in self._saves)
        if lookup.on_disk and self.disk is not None:
            lookup.partial_end = partial_end(session, self.disk.form)
        if lookup.on_disk or not lookup.confirmed:
            self._lookups[session.key] = lookup
        else:
            self._ask_peers(lookup, now)

    def _begin_save(self, session: Session, now: float, counted: bool = False) -> None:
        if self.disk is not None and session.disk and (seconds := self._retention_s(session)):
            self._saves[session.key] = Save(session, self.disk, now + seconds, self._window(self.disk), counted)

    def released(self, session: Session, now: float) -> None:
        """Keep the prefix of a session that ended normally, for its cache domain (clause V-20)."""
        if self.config.keeps and session.domain is not None:
            self.memory.keep(session, session.domain, now, self._retention_s(session), self.config.shares)
            self._begin_save(session, now, counted=True)  # On disk too, the retention counts from now.

    def link_lost(self, session: Session, now: float) -> None:
        """Keep the prefix briefly, in case a leader resumes the session (clause V-12)."""
        if self.config.keeps:
            seconds = min(RETURN_SECONDS, self.config.max_retention_s)
            self.memory.keep(session, session.chain.digest_at(0), now, seconds)

    def drop(self, session: Session, sessions: Mapping[Key, Session]) -> None:
        """End the lookup of a removed or evicted session, and free its state unless that was kept."""
        self._lookups.pop(session.key, None)
        self.peers.drop(session.key)
        if not session.kept:
            self._saves.pop(session.key, None)
            self.memory.forget(session.key, sessions)

    def clear(self, clients: Collection[bytes], sessions: Mapping[Key, Session]) -> None:
        """Forget these clients' prefixes, and stop storing their sessions (clause DK-9). The node deletes the files."""
        selected = (*clients, None)
        for session in (*sessions.values(), *[save.session for save in self._saves.values()]):
            if session.client in selected:
                session.disk = False
                session.stored = 0
                self._saves.pop(session.key, None)
        for entry in [entry for entry in self.memory.cache.kept if entry.client in selected]:
            self.discard(entry.key, sessions)
        if self.disk is not None:
            self.disk.cancel_writes(selected)

    def blocked(self, now: float) -> set[Key]:
        """Return the sessions that should not be computed yet."""
        late = self.disk is not None and self.disk.is_late(now)
        return {key for key, lookup in self._lookups.items() if not (late and lookup.confirmed)}

    def expects(self, key: Key) -> bool:
        """Return whether the disk or a peer may still supply state for a session."""
        return key in self._lookups or self.peers.wants(key) > 0

    def chunk_size(self, session: Session, size: int, now: float) -> int:
        """Return a prefill chunk size of at most ``size``. A pass cannot be interrupted when a peer's state arrives."""
        if self.config.local_state and (save := self._saves.get(session.key)):
            size = save.chunk_size(size)
        return min(size, MIN_CHUNK) if session.disk and self.peers.is_imminent(session, now) else size

    def observe(self, positions: int, seconds: float) -> None:
        """Record a forward pass, to estimate what a prefix costs."""
        self._exports = -(max(0, positions - 1) // STATE_BLOCK)
        if positions >= MIN_CHUNK:
            self._position_s.observe(seconds / positions)

    def prefixes(self, request: object, sessions: Iterable[Session]) -> Iterator[Prefix]:
        """Yield the prefixes in memory that may have the blocks of a peer's FETCH (clause ST-9)."""
        form = self.config.state
        if form is None or not isinstance(request, Fetch):
            return
        for session in sessions:
            names = session.block_names(form)[: session.cached // STATE_BLOCK]
            yield Prefix(session.key, session.scope, session.inputs[: session.cached], names)
        for entry in self.memory.cache.holding(split_names(request.names)):
            yield Prefix(entry.key, entry.domain, entry.tokens, entry.names)

    # ------------------------------------------------------------ memory

    @property
    def reserved(self) -> int:
        """Cached positions that standby sessions and audits must not displace."""
        return self.memory.reserved(self.config.cache_layout)

    def trim(self, admitted: Collection[Session], followers: Followers[Session], now: float) -> None:
        """Evict prefixes that have expired, or whose memory the running and standby sessions need."""
        if not self.memory.cache.kept:
            return
        free = self.config.positions
        if free is not None:
            free -= sum([session.size for session in admitted]) + followers.size
        self.memory.trim(free, len(admitted) + len(followers.all), self.config.cache_layout, now)
        if (due := self.memory.new_expiry()) is not None:
            self._timers.append(SetTimer(FORGET, due))

    def fork_shared(self, admitted: Mapping[Hashable, Session], standbys: Iterable[Session]) -> None:
        """Give sessions the shared prefixes that others have now computed."""
        self.memory.shared_prefixes(admitted, standbys)

    def reused(self, lengths: Mapping[Any, int]) -> None:
        """Record what the model had of each session before a job. A recurrent one may have less than planned."""
        for key, length in lengths.items():
            self.memory.overlap.truncate(key, length)

    def discard(self, key: Key, sessions: Mapping[Key, Session]) -> None:
        """Remove an ended session's prefix from memory, and stop storing it."""
        self._saves.pop(key, None)
        self.memory.doubt(key, sessions)

    @property
    def has_updates(self) -> bool:
        """Whether the model has sequences to free, rename or fork. :meth:`work` passes them on."""
        return self.memory.waits

    def modifies(self, keys: Collection[Key]) -> bool:
        """Return whether those updates change any of these sessions."""
        return self.memory.concerns(keys)

    def is_released(self, key: Key) -> bool:
        """Return whether those updates free this session."""
        return key in self.memory.release

    # ------------------------------------------------------------ downloads

    def downloaded(self, session: Session, now: float) -> tuple[int, tuple[bytes, ...], bytes]:
        """Return the start, blocks and checkpoint of a peer's state that continues the session's prefill."""
        start, blocks = self.peers.meet(session, now)
        return start, tuple(blocks), self.peers.checkpoint(session.key) if blocks else b""

    def adopted(self, session: Session, before: int, differs: bool, now: float) -> None:
        """Record the import of that state after position ``before``. ``differs``: the model rejected it."""
        self.peers.adopted(session, before, differs, now)

    def computed(self, session: Session, now: float | None = None) -> None:
        """End a download that the session has overtaken. With ``now``, go on to its next window."""
        self.peers.computed(session, now)

    # ------------------------------------------------------------ lookups

    def advance(self, now: float) -> None:
        """Move lookups to their next tier, and give the disk its next operation: reads first, writes last."""
        for lookup in [*self._lookups.values()]:
            if lookup.confirmed and lookup.session.shared is None:
                self._continue(lookup, now)
        disk = self.disk
        if disk is None:
            return
        self.peers.has_disk = not disk.is_late(now)
        if disk.idle and (wanted := self.peers.next_read()) is not None:
            disk.start(Get(wanted[1]), partial(self.peers.supply, *wanted), now)
        for key, save in self._saves.items():
            if key not in self._lookups:  # A lookup may yet delete damaged blocks.
                save.renew(now)
        disk.advance(now)

    def _continue(self, lookup: _Lookup, now: float) -> None:
        session, disk = lookup.session, self.disk
        # The last position belongs to the next VERIFY.
        end = (session.chain.position - 1) // STATE_BLOCK
        have = max([session.cached, *[each.end for each in lookup.buffers]])
        wants_blocks = lookup.on_disk and end * STATE_BLOCK - have >= MIN_CHUNK
        wants_partial = MIN_CHUNK <= lookup.partial_end - have <= STATE_BLOCK
        if disk is None or disk.is_stalled(now) or not (wants_blocks or wants_partial):
            if not lookup.buffers:
                del self._lookups[session.key]
                self._ask_peers(lookup, now)
        elif disk.is_late(now):
            self._ask_peers(lookup, now)
        elif disk.idle and sum([len(each.buffers) for each in self._lookups.values()]) < MAX_BUFFERS:
            if wants_blocks:
                start = have - have % STATE_BLOCK
                read = Read(tuple(session.block_names(disk.form)[start // STATE_BLOCK : end]), self._window(disk))
            else:
                start = lookup.partial_end - STATE_BLOCK
                read = Read((name_at(session, disk.form, lookup.partial_end),), 1)
            disk.start(read, partial(self._was_read, lookup, start, read), now)

    def _ask_peers(self, lookup: _Lookup, now: float) -> None:
        session = lookup.session
        if session.sources is not None and not lookup.asked_peers:
            lookup.asked_peers = True
            self.peers.begin(session, session.sources, now, session.inputs)

    def _was_read(self, lookup: _Lookup, start: int, read: Read, found: Found | None) -> None:
        found = found or Found()
        lookup.on_disk = 0 < len(found.blocks) < found.matched
        if start % STATE_BLOCK:
            lookup.partial_end = 0
        if found.blocks:
            lookup.buffers.append(_Buffer(start, read, found))
        elif found.matched and self._has_checkpoints:
            # An earlier prompt branches off here, although nobody predicted it.
            session = lookup.session
            branch = start + found.matched * STATE_BLOCK
            session.branches = _boundaries([*session.branches, branch])
            # A chat's next turn also branches off, but soon after a checkpoint or before its last user turn.
            if branch - start >= MIN_POSITIONS and branch > max(session.hints, default=0):
                session.shared_branch = branch

    # ------------------------------------------------------------ the model's jobs

    def work(
        self,
        score: tuple[ScoreItem, ...],
        prefill: PrefillItem | None,
        export: ExportItem | None,
        release: tuple[Hashable, ...],
    ) -> VerifyWork:
        """Return the model's next job, which first applies the pending updates."""
        lengths = tuple(self.memory.lengths.items())
        ended = self.memory.newly_cached()
        freed, adopt, share = self.memory.errands()
        return VerifyWork(score, prefill, freed + release, adopt, share, export, lengths, ended)

    def next_job(self, locate: Locate, busy: bool, now: float) -> CacheJob | None:
        """Return a job that goes before the next forward pass. ``busy``: sessions are active."""
        for lookup in self._lookups.values():
            if lookup.buffers or not (lookup.confirmed or lookup.session.shared):
                return self._import_job(lookup)
        if self.peers.holder.transfers and (export := self.peers.next_export(now, busy)) is not None:
            return CacheJob(partial(self._uploaded, now), export=export)
        return self.next_save(locate, self._exports < EXPORTS_PER_PASS)

    def _import_job(self, lookup: _Lookup) -> CacheJob:
        """Return a job that imports what was read, if anything, and reports how much the model has then."""
        session = lookup.session
        item = PrefillItem(session.key, session.inputs[:-1], 0, branches=session.branches)
        for buffer in lookup.buffers[:1]:
            skipped = max(0, session.cached - buffer.start) // STATE_BLOCK  # The prefill goes on during a late read.
            start = buffer.start + skipped * STATE_BLOCK
            item = replace(item, start=start, blocks=buffer.found.blocks[skipped:], checkpoint=buffer.found.checkpoint)
        return CacheJob(partial(self._imported, lookup), session, item)

    def _imported(self, lookup: _Lookup, done: VerifyDone | None, now: float) -> None:
        session = lookup.session
        if self._lookups.get(session.key) is not lookup or done is None or not isinstance(done.prefilled, int):
            return
        lookup.confirmed = True
        before = done.had.get(session.key, session.cached)
        session.cached = done.prefilled
        self.memory.overlap.truncate(session.key, before)
        if not lookup.buffers or self.disk is None:
            return
        buffer = lookup.buffers.pop(0)
        if done.differs:
            self.disk.enqueue(Discard(buffer.read.names))
        if session.cached < buffer.end:  # Later blocks are useless too.
            del self._lookups[session.key]
            self._ask_peers(lookup, now)
        self.peers.computed(session, now)

    def _uploaded(self, started: float, done: VerifyDone | None, now: float) -> None:
        self.peers.exported(None if done is None else done.exported, now - started)

    def next_save(self, locate: Locate, blocks: bool = True) -> CacheJob | None:
        """Return a job that exports a checkpoint for the disk or, with ``blocks``, a block."""
        if self.disk is None or not self._saves:
            return None
        position_s = self._position_s.estimate(0.0)
        free = MAX_QUEUED_BYTES - self.disk.queued_bytes
        if free + MAX_QUEUED_CHECKPOINTS * self.disk.form.checkpoint_bytes <= 0:
            return None
        blocks &= free > 0
        for key, save in [*self._saves.items()]:
            if save.is_worthwhile(position_s):
                place = locate(save.session)
                export = save.next_checkpoint(*place, position_s) or (save.next_block(*place) if blocks else None)
                if export is not None:
                    self._exports += not export.checkpoint
                    return CacheJob(partial(self._saved, save, export), export=export)
            if save.failed or (blocks and save.session.kept and not save.waiting):
                del self._saves[key]
        return None

    def _saved(self, save: Save, export: ExportItem, done: VerifyDone | None, now: float) -> None:
        if save.session.key in self._saves:  # It may have been cleared during the export.
            data = done.exported[0] if done and done.exported else None
            save.exported(export, data, self._position_s.estimate(0.0), now)

    def taken(self) -> list[Effect]:
        """Return and clear the effects of all tiers."""
        timers, self._timers = self._timers, []
        return timers + self.peers.taken() + ([] if self.disk is None else self.disk.taken())


def _boundaries(positions: Iterable[int]) -> tuple[int, ...]:
    """Return the last block boundary at or before each position, ascending."""
    return tuple(sorted({at - at % STATE_BLOCK for at in positions if at >= STATE_BLOCK}))
