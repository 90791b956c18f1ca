"""Mock the verifier of a pool: take a seat with sequences, send passes and check their output against TM-1."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, pairwise
from typing import Any

from conformance import reference
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import LAYERS_FEATURES, offer_of, reserve_stage
from conformance.live._kit.peer import Peer
from conformance.live._kit.pool_model import RowInput, SequenceModel
from conformance.live._kit.sessions import Model
from conformance.verdict import Failed, Skipped, Unsupported
from dsdproto.registry import ErrorCode, Feature, OperationKind, Role
from dsdproto.wire.messages import ImagePart, ModelOffer, Operation, Passed, Run, SequenceLimits, Step

FEATURES = (*LAYERS_FEATURES, int(Feature.SEQUENCES))
SEQUENCES, SLOTS, CONTEXT = 4, 256, 64
"""The default seat. Its slots suffice for sequences that share nothing."""
ROW_BYTES = 8
POOL_MODEL = Model(151_936)
"""The target of the nodes of a pool that see tokens. It has the vocabulary size of Qwen3."""


def text(sequences: int | tuple[int, ...], tokens: Iterable[int]) -> list[RowInput]:
    """Return the rows that add these tokens to one or several sequences."""
    return [((sequences,) if isinstance(sequences, int) else sequences, token) for token in tokens]


def operation(kind: int, sequence: int = 0, other: int = 0, length: int = 0) -> Operation:
    return Operation(kind=int(kind), sequence=sequence, other=other, length=length)


def truncate(sequence: int, length: int) -> Operation:
    return operation(OperationKind.TRUNCATE, sequence, length=length)


def copy(sequence: int, source: int, length: int) -> Operation:
    return operation(OperationKind.COPY, sequence, source, length)


def save(sequence: int, handle: int) -> Operation:
    return operation(OperationKind.SAVE, sequence, handle)


def checkpoint(sequence: int, handle: int) -> Operation:
    return operation(OperationKind.CHECKPOINT, sequence, handle)


def restore(sequence: int, handle: int) -> Operation:
    return operation(OperationKind.RESTORE, sequence, handle)


def forget(handle: int) -> Operation:
    return operation(OperationKind.FORGET, other=handle)


@dataclass
class MockPool:
    """A mock verifier with a seat with sequences at the stage under test."""

    peer: Peer
    channel: int
    offer: ModelOffer
    first: int
    last: int
    model: SequenceModel
    job: int = 0
    due: list[tuple[int, bytes]] = field(default_factory=list)
    """(job number, expected rows) of each unanswered STEP"""

    def step(
        self, rows: Sequence[RowInput], contexts: Sequence[int] = (), /, as_rows: bool = False, **more: Any
    ) -> Step:
        """Build the next STEP, without changing the model. Rows that must be refused need no ``contexts``."""
        self.job += 1
        runs = [Run(count=len(list(run)), sequences=shared) for shared, run in groupby(each for each, _ in rows)]
        step = Step(job=self.job, runs=tuple(runs))
        if rows and (self.first or as_rows):
            step = replace(step, rows=_encode(self.first, rows, contexts or [0] * len(rows)))
        elif rows:
            step = replace(step, tokens=tuple(token for _, token in rows))
        return replace(step, **more)

    def prepare(
        self, rows: Sequence[RowInput], *operations: Operation, cuts: Sequence[int] = (), image: ImagePart | None = None
    ) -> list[Step]:
        """Apply a valid pass to the model, and return its messages. A new one begins at each row in ``cuts``."""
        for each in operations:
            self.model.operate(each)
        contexts, steps = self.model.append(rows), []
        for start, end in pairwise([0, *cuts, len(rows)]):
            fields: dict[str, Any] = {} if start else {"operations": operations, "image": image}
            more = 1 if end < len(rows) else None
            steps.append(self.step(rows[start:end], contexts[start:end], image is not None, more=more, **fields))
            self.due.append((self.job, _encode(self.last, rows[start:end], contexts[start:end])))
        return steps

    async def send(self, *steps: Step) -> None:
        """Send these messages in one write, without waiting for the output."""
        async with self.peer.batch():
            for step in steps:
                await self.peer.send(step, self.channel)

    async def check_responses(self) -> None:
        """Check that each unanswered STEP gets its PASSED, with exactly the expected rows."""
        while self.due:
            self.check(await self.peer.expect(Passed, self.channel, "SQ-6"))

    def check(self, passed: Passed) -> None:
        job, rows = self.due.pop(0)
        if passed.job != job:
            raise Failed("SQ-6", "PASSED does not name the oldest unanswered job", job, passed.job)
        if len(passed.rows) != len(rows):
            raise Failed("SQ-6", "PASSED does not have one row for each row of its STEP", len(rows), len(passed.rows))
        if passed.rows != rows:
            expected, got = rows.hex(" ", ROW_BYTES), passed.rows.hex(" ", ROW_BYTES)
            raise Failed("S-TM1-7", f"the stage's output for job {job} is wrong", expected, got)

    async def compute(self, rows: Sequence[RowInput], *operations: Operation, **options: Any) -> None:
        """Run a valid pass: first ``operations``, and then ``rows``. See :meth:`prepare` for the options."""
        await self.send(*self.prepare(rows, *operations, **options))
        await self.check_responses()

    async def check_sequences(self) -> None:
        """Add a row to each sequence. Its output depends on all positions before it."""
        await self.compute([((sequence,), 1) for sequence in range(len(self.model.sequences))])

    async def expect_refusal(self, t: LiveHarness, clause: str, code: ErrorCode = ErrorCode.MESSAGE_INVALID) -> None:
        """Expect an ERROR on the seat's channel, and then a new seat on the same connection to work."""
        await self.peer.refused(self.channel, clause, code)
        await (await reserve_sequences(t, self.peer, sequences=1)).compute(text(0, [5, 6]))


def _encode(layer: int, rows: Sequence[RowInput], contexts: Sequence[int]) -> bytes:
    values = [reference.tm1_layer(layer, context, token) for (_, token), context in zip(rows, contexts)]
    return b"".join(value.to_bytes(ROW_BYTES, "big") for value in values)


async def pool_offer(t: LiveHarness) -> ModelOffer:
    """Return the stage's offer of TM-1 layers. Raise Unsupported if it lacks `sequences`."""
    offer = await offer_of(t)
    if offer.sequences is None:
        raise Unsupported("the stage's offer has no `sequences` (SQ-1)")
    return offer


async def connect(t: LiveHarness) -> Peer:
    return await t.connect(Role.VERIFIER, features=FEATURES)


async def reserve_sequences(
    t: LiveHarness,
    peer: Peer | None = None,
    *,
    sequences: int = SEQUENCES,
    rollback: int | None = None,
    window: int | None = None,
    slots: int = SLOTS,
    max_context: int = CONTEXT,
    saved_slots: int = 0,
) -> MockPool:
    """Take a seat with sequences. Raise Skipped if the offer is too small for it, or for ``saved_slots`` in copies."""
    offer = await pool_offer(t)
    needs = {"sequences": sequences, "slots": slots, "max_context": max_context, "saved_slots": saved_slots}
    for name, needed in needs.items():
        if (offered := getattr(offer, name)) is not None and offered < needed:
            raise Skipped(f"the case needs an offer with `{name}` of {needed}, and the stage's has {offered}")
    limits = SequenceLimits(sequences=sequences, rollback=rollback, window=window)
    seat = await reserve_stage(t, peer or await connect(t), sequences=limits, slots=slots, max_context=max_context)
    return MockPool(seat.peer, seat.channel, offer, seat.first, seat.last, SequenceModel(limits))
