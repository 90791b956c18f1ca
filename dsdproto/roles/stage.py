"""A pipeline-parallel stage: compute a range of layers for another node's model (SPEC.md, 14.7 to 14.9).

The verifier that owns the model reserves the stage, sends it hidden states and gets the output hidden states back.
Arrows show the wire messages::

    free --SEAT--> allocating --SEATED--> reserved --ROWS--> computing --PASSED--> reserved
      ^                |                     |
      +----------------+---------------------+  VACATE, ERROR, link lost: all state is discarded

The verifier picks the KV cache slot of each position, so a stage has no sessions and does no lookups. It only checks
that the predecessors of each position are present.

In a pool, the verifier sends STEP instead of ROWS, and addresses sequences instead of slots (spec/sequences.md).

A verifier that only borrows the stage for a prefill also gets the computed keys and values, in KEPT messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dsdproto._coordinates import awaited, continues
from dsdproto._durations import wire_ms, wire_us
from dsdproto._send_queue import FRAGMENT_BYTES, WRITE_BYTES
from dsdproto._sequences import SequenceTable, join_steps, num_rows
from dsdproto.effects import (
    AfterSent,
    Compute,
    Computed,
    Effect,
    Event,
    Key,
    LinkDown,
    LinkUp,
    Received,
    Refuse,
    Send,
    Speaker,
    TimerFired,
)
from dsdproto.errors import LocalError, PeerError
from dsdproto.registry import MAX_ROWS, UNANSWERED_ROWS, ErrorCode, Feature, Role, Scope
from dsdproto.roles._steps import check_fragments, check_input, check_sequences, passed_fragments
from dsdproto.roles.work import LayersDone, LayersWork, SeatWork, VacateWork
from dsdproto.wire.messages import Capacity, Error, Kept, ModelOffer, Passed, Rows, Seat, Seated, Step, Vacate


@dataclass(slots=True)
class _Reservation:
    """A verifier's reservation of this stage, with its queued requests and responses."""

    key: Key
    node: bytes
    work: SeatWork
    positions: dict[int, int] = field(default_factory=dict)
    """sequence position stored in each KV cache slot"""
    seated: bool = False
    """whether the reservation has been confirmed with SEATED"""
    job: int = 0
    waiting: deque[list[Rows]] = field(default_factory=deque)
    """ROWS messages to compute, grouped into jobs; the first job may be in progress"""
    unsent: int = 0
    """batches of responses that wait in the link's send queue. No job starts while there are too many (clause FC-1)"""
    batch_bytes: int = 0
    """size of the responses since the last batch. Short ones are counted together, which saves an event per round"""
    knows_of_drain: bool = False
    table: SequenceTable | None = None
    """present if the state is kept by sequence"""
    vocabulary_size: int = 0
    fragments: list[Step] = field(default_factory=list)
    """the STEP messages of a pass whose end has not arrived"""
    passes: deque[list[Step]] = field(default_factory=deque)
    """like ``waiting``, for STEP"""

    @property
    def unanswered(self) -> int:
        """Number of jobs that have not been computed, except one that still waits for the rest of an image."""
        complete = sum([not awaited(batch[-1].coordinates) for batch in self.waiting])
        return complete + len(self.passes)


@dataclass(slots=True)
class StageCounters:
    """Counters for status output and benchmarks."""

    heads: int = 0
    """number of reservations accepted"""
    rows: int = 0
    refused: int = 0


@dataclass(slots=True)
class Stage(Speaker):
    """``handle(event, now) -> effects`` for the stage role of one node.

    :param offers: the models announced in HELLO, with ``layers`` and ``digests`` set.
    """

    offers: tuple[ModelOffer, ...]
    counters: StageCounters = field(default_factory=StageCounters)
    tenant: _Reservation | None = None
    """the current reservation; a stage serves one verifier at a time"""
    _nodes: dict[int, bytes] = field(default_factory=dict)
    """peer's node id, by link"""
    _max_kept_bytes: dict[int, int] = field(default_factory=dict)
    """maximum bytes of KV state per message, for each link that supports sending it"""
    _jobs: int = 0
    _job: tuple[int, _Reservation | None] | None = None
    """number and owner of the job in flight; a job without an owner only frees memory"""
    _needs_release: bool = False
    """whether the model still holds state of a previous reservation"""
    _leaves_at: float | None = None

    def leave(self, within: float, now: float) -> list[Effect]:
        """Ask the current verifier, and any later one, to move the layers in ``within`` seconds (clause LY-12)."""
        self._leaves_at = now + within
        self._announce_drain(now)
        return self.taken()

    def _announce_drain(self, now: float) -> None:
        tenant = self.tenant
        if self._leaves_at is not None and tenant is not None and tenant.seated and not tenant.knows_of_drain:
            tenant.knows_of_drain = True
            leaving_ms = wire_ms(self._leaves_at - now)
            capacity = Capacity(role=int(Role.STAGE), sessions=1, room=0, leaving_ms=leaving_ms)
            self.out.append(Send(tenant.key[0], 0, capacity))

    def handle(self, event: Event, now: float) -> list[Effect]:
        """Process one event and return its effects. ``now`` is in seconds. A peer's misbehavior never raises."""
        match event:
            case LinkUp():
                self._nodes[event.link] = event.peer.node_id
                if Feature.PREFILL in event.features:
                    self._max_kept_bytes[event.link] = min(event.peer.limits.max_payload // 2, FRAGMENT_BYTES)
            case LinkDown():
                self._nodes.pop(event.link, None)
                self._max_kept_bytes.pop(event.link, None)
                if self.tenant is not None and self.tenant.key[0] == event.link:
                    self._vacate()
            case Received():
                try:
                    self._received((event.link, event.channel), event.message)
                except PeerError as error:
                    self._refuse((event.link, event.channel), error)
            case Computed():
                self._computed(event)
            case TimerFired() if self.tenant is not None and self.tenant.key == event.key:
                self.tenant.unsent -= 1
        self._start()
        self._announce_drain(now)
        return self.taken()

    # ------------------------------------------------------------ messages

    def _received(self, key: Key, message: Any) -> None:
        match message:
            case Seat():
                self._seat(key, message)
            case Rows() if self.tenant is not None and self.tenant.key == key:
                self._rows(self.tenant, message)
            case Step() if self.tenant is not None and self.tenant.key == key:
                self._step(self.tenant, message)
            case Vacate() | Error():
                if self.tenant is not None and self.tenant.key == key:
                    self._vacate()

    def _seat(self, key: Key, seat: Seat) -> None:
        """Reserve the stage for a verifier. Raises PeerError if the request cannot be met (clause LY-2)."""
        offer = next((offer for offer in self.offers if offer.name == seat.model), None)
        first, last = (0, 0) if offer is None or offer.layers is None else offer.layers
        if offer is None or not first <= seat.first < seat.last <= last:
            available = ", ".join(
                [f"{each.name!r}, {format_layers(*each.layers)}" for each in self.offers if each.layers]
            )
            text = (
                f"this pipeline stage lacks {format_layers(seat.first, seat.last)} of "
                f"{seat.model!r}; it has {available or 'nothing'}"
            )
            raise PeerError(ErrorCode.MODEL_UNAVAILABLE, "LY-2", text)
        if seat.max_context > offer.max_context:
            text = f"a context of {seat.max_context} was requested, but these layers support {offer.max_context}"
            raise PeerError(ErrorCode.CONTEXT_TOO_LONG, "LY-2", text)
        if offer.slots is not None and seat.slots > offer.slots:
            text = f"{seat.slots} KV cache positions were requested, but there is memory for {offer.slots}"
            raise PeerError(ErrorCode.COMPUTE_FAILED, "LY-2", text)
        if seat.sequences is not None:
            check_sequences(seat, offer)
        node, tenant = self._nodes.get(key[0], b""), self.tenant
        if tenant is not None:
            if tenant.node != node:
                raise PeerError(ErrorCode.OVERLOADED, "LY-2", "another verifier is using these layers")
            self.out.append(Send(*tenant.key, Vacate()))
            self._vacate()
        work = SeatWork(seat.first, seat.last, seat.slots, seat.max_context, seat.sequences)
        max_length = min(seat.slots, seat.max_context)
        table = None if seat.sequences is None else SequenceTable(seat.sequences, max_length, offer.saved_slots)
        self.tenant = _Reservation(key, node, work, table=table, vocabulary_size=offer.vocabulary_size)

    def _step(self, tenant: _Reservation, step: Step) -> None:
        """Validate and queue a pass or a fragment of one. Raises PeerError (clauses SQ-2 to SQ-7)."""
        if tenant.table is None:
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "SQ-2", "STEP in a seat with slots", scope=Scope.SESSION)
        if not tenant.seated or tenant.unanswered >= UNANSWERED_ROWS:
            when = f"while {tenant.unanswered} passes are unanswered" if tenant.seated else "before SEATED"
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "SQ-6", f"STEP {step.job} {when}", scope=Scope.SESSION)
        if step.job != tenant.job + 1:
            raise _invalid(f"job {step.job} after {tenant.job}", "SQ-6")
        tenant.job = step.job
        tenant.fragments.append(step)
        check_fragments(tenant.fragments)
        if step.more:
            return
        fragments, tenant.fragments = tenant.fragments, []
        whole = join_steps(fragments)
        check_input(whole, tenant.work.first, tenant.vocabulary_size)
        tenant.table.apply(whole)
        tenant.passes.append(fragments)

    def _rows(self, tenant: _Reservation, rows: Rows) -> None:
        """Validate and queue input hidden states. Raises PeerError if they are invalid (clauses LY-4 and LY-5)."""
        if tenant.table is not None:
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "SQ-2", "ROWS in a seat with sequences", scope=Scope.SESSION)
        if not tenant.seated or tenant.unanswered >= UNANSWERED_ROWS:
            when = f"while {tenant.unanswered} are unanswered" if tenant.seated else "before SEATED"
            text = f"ROWS {rows.job} {when}"
            raise PeerError(ErrorCode.MESSAGE_UNEXPECTED, "LY-5", text, scope=Scope.SESSION)
        if rows.job != tenant.job + 1:
            raise _invalid(f"job {rows.job} after {tenant.job}")
        if rows.restore and (rows.state or not rows.quiet):
            text = "ROWS with `restore` must have `quiet` 1, and must not request `state`"
            raise PeerError(ErrorCode.MESSAGE_INVALID, "PF-7", text, scope=Scope.SESSION)
        positions, seat = tenant.positions, tenant.work
        for slot, parent in zip(rows.slots, rows.parents, strict=True):
            if slot >= seat.slots:
                raise _invalid(f"KV cache slot {slot} is out of range: this pipeline stage reserved {seat.slots} slots")
            if slot != parent and parent not in positions:
                raise _invalid(f"the token in KV cache slot {slot} cannot follow slot {parent}, which is empty")
            positions[slot] = 0 if slot == parent else positions[parent] + 1
            if positions[slot] >= seat.max_context:
                raise _invalid(f"position {positions[slot]} does not fit in a context of {seat.max_context} tokens")
        tenant.job = rows.job
        if tenant.waiting and continues(tenant.waiting[-1][-1], rows):
            tenant.waiting[-1].append(rows)
        else:
            tenant.waiting.append([rows])
        if rows.coordinates is not None:
            _check_runs(tenant, rows)

    def _refuse(self, key: Key, error: PeerError) -> None:
        self.counters.refused += 1
        self.out.append(Refuse(*key, error))
        if self.tenant is not None and self.tenant.key == key:
            self._vacate()

    def _vacate(self) -> None:
        """End the reservation and schedule the release of its state (clause LY-3)."""
        self.tenant, self._needs_release = None, True

    # ------------------------------------------------------------ jobs

    def _start(self) -> None:
        """Start the next job, unless one is in flight."""
        if self._job is not None:
            return
        tenant = self.tenant
        work: SeatWork | VacateWork | LayersWork | Step
        if self._needs_release:
            self._needs_release, tenant, work = False, None, VacateWork()
        elif tenant is not None and not tenant.seated:
            work = tenant.work
        elif tenant is not None and tenant.unsent >= UNANSWERED_ROWS:
            return
        elif tenant is not None and tenant.passes:
            work = join_steps(tenant.passes[0])
        elif tenant is not None and (batch := self._next_batch(tenant)):
            rows = _joined(batch)
            state = bool(rows.state) and tenant.key[0] in self._max_kept_bytes
            work = LayersWork(rows.slots, rows.parents, rows.rows, not rows.quiet, state, bool(rows.restore))
            work = replace(work, coordinates=rows.coordinates or b"")
        else:
            return
        self._jobs += 1
        self._job = (self._jobs, tenant)
        self.out.append(Compute(self._jobs, work))

    def _next_batch(self, tenant: _Reservation) -> list[Rows]:
        """Return the messages to compute next, unless they still wait for the rest of an image (clause IM-8)."""
        while tenant.waiting and awaited(tenant.waiting[0][-1].coordinates):
            if len(tenant.waiting) == 1:
                return []
            abandoned = tenant.waiting.popleft()
            self._answer(tenant, _passed(abandoned, bytes(len(_joined(abandoned).rows)), 0))
        return tenant.waiting[0] if tenant.waiting else []

    def _computed(self, event: Computed) -> None:
        if self._job is None or event.job != self._job[0]:
            raise LocalError(
                f"got a result for compute job {event.job}, but the one in flight is {self._job and self._job[0]}"
            )
        (_, tenant), self._job = self._job, None
        if tenant is None or tenant is not self.tenant:
            return  # The verifier that requested it is gone.
        result, error = event.result, event.error
        if error is not None or isinstance(result, str):
            self._refuse(tenant.key, PeerError(ErrorCode.COMPUTE_FAILED, "LY-2", error or result))
        elif isinstance(result, LayersDone) and tenant.table is not None:
            fragments = tenant.passes.popleft()
            self.counters.rows += sum(map(num_rows, fragments))
            self._answer(tenant, passed_fragments(fragments, result))
        elif isinstance(result, LayersDone):
            batch = tenant.waiting.popleft()
            self.counters.rows += sum([len(rows.slots) for rows in batch])
            took = wire_us(result.seconds)
            size = self._max_kept_bytes.get(tenant.key[0], 1)
            kept = [Kept(state=result.state[at : at + size]) for at in range(0, len(result.state), size)]
            self._answer(tenant, [*kept, *_passed(batch, result.rows, took)])
        else:
            tenant.seated = True
            self.counters.heads += 1
            self.out.append(Send(*tenant.key, Seated()))

    def _answer(self, tenant: _Reservation, answers: Sequence[Kept | Passed]) -> None:
        """Send a job's responses, and ask to be told when the link has written them."""
        self.out += [Send(*tenant.key, answer) for answer in answers]
        tenant.batch_bytes += sum([len(each.state if isinstance(each, Kept) else each.rows) for each in answers])
        if tenant.batch_bytes >= WRITE_BYTES:
            tenant.unsent, tenant.batch_bytes = tenant.unsent + 1, 0
            self.out.append(AfterSent(tenant.key[0], tenant.key, tenant.key[1]))


def _check_runs(tenant: _Reservation, rows: Rows) -> None:
    """Raise PeerError for ROWS with ``coordinates`` that clause IM-8 does not allow."""
    if rows.state or rows.restore:
        text = "ROWS with `coordinates` must have neither `state` nor `restore`"
        raise PeerError(ErrorCode.MESSAGE_INVALID, "IM-8", text, scope=Scope.SESSION)
    if sum([len(each.slots) for batch in tenant.waiting for each in batch]) > 2 * UNANSWERED_ROWS * MAX_ROWS:
        raise PeerError(ErrorCode.OVERLOADED, "IM-8", "too many positions are waiting for the end of an image")


def _joined(batch: list[Rows]) -> Rows:
    if len(batch) == 1:
        return batch[0]
    return Rows(
        job=batch[-1].job,
        slots=tuple([slot for each in batch for slot in each.slots]),
        parents=tuple([parent for each in batch for parent in each.parents]),
        rows=b"".join([each.rows for each in batch]),
        coordinates=b"".join([each.coordinates or b"" for each in batch]),
    )


def _passed(batch: list[Rows], output: bytes, compute_us: int) -> list[Passed]:
    """Divide a job's output rows and duration among its messages."""
    answers = []
    start = 0
    for rows in batch:
        end = start + len(rows.rows)
        share = b"" if rows.quiet else output[start:end]
        answers.append(Passed(job=rows.job, rows=share, compute_us=compute_us // len(batch)))
        start = end
    return answers


def format_layers(first: int, last: int) -> str:
    """Format a range of layers for display. ``last`` is exclusive."""
    return f"layer {first}" if last == first + 1 else f"layers {first} to {last - 1}"


def _invalid(text: str, clause: str = "LY-4") -> PeerError:
    return PeerError(ErrorCode.MESSAGE_INVALID, clause, text, scope=Scope.SESSION)
