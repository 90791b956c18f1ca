"""Mock a stage of a pool: compute TM-1 layers for the verifier under test, and check its SEAT and STEP messages."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from typing import Any

import trio

from conformance import reference
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.mock import Mock
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.pool import FEATURES, ROW_BYTES
from conformance.live._kit.pool_model import SequenceModel
from conformance.live._kit.sessions import Model
from conformance.verdict import Wrong
from dsdproto.registry import MAX_PASS_ROWS, MAX_SEQUENCES, UNANSWERED_ROWS, Role
from dsdproto.wire.messages import Error, ModelOffer, Passed, Seat, Seated, Step, Vacate

MAX_CONTEXT = 1 << 17
SEAT_DELAY_S = 0.1
"""Long enough to see a STEP that does not wait for SEATED."""


def stage_offer(model: Model, first: int, last: int, **changes: Any) -> ModelOffer:
    """Return an offer of these layers of TM-1 for pools (clause S-TM1-7)."""
    offer = replace(model.offer(MAX_CONTEXT), role=int(Role.STAGE), profile=None, profile_text=f"tm-1 {model.name}\n")
    offer = replace(offer, layers=(first, last), digests=bytes(32 * (last - first)), sequences=MAX_SEQUENCES)
    return replace(offer, **changes)


def _require(holds: object, clause: str, problem: str, message: Seat | Step) -> None:
    if not holds:
        raise Wrong(clause, problem, "a valid message", described(message))


@dataclass
class MockStage(Mock):
    """Serves every seat, and fails in its own task, which ends the case."""

    peer: Peer
    offer: ModelOffer
    is_paused: bool = False
    """Whether it withholds PASSED. Call :meth:`note` after a change."""
    seats: list[Seat] = field(default_factory=list)
    passes: int = 0
    change: trio.Event = field(default_factory=trio.Event)

    async def serve(self) -> None:
        async with trio.open_nursery() as nursery:
            while (opened := await self.peer.next_opening(Seat)) is not None:
                nursery.start_soon(self._serve_seat, *opened)

    async def _serve_seat(self, channel: int, seat: Seat) -> None:
        offer, limits = self.offer, seat.sequences
        _require(limits and offer.sequences, "SQ-1", "a pool's verifier uses a stage without `sequences`", seat)
        assert limits is not None
        _require(limits.sequences <= (offer.sequences or 0), "SQ-2", "SEAT exceeds the offered sequences", seat)
        _require((seat.first, seat.last) == offer.layers, "SQ-2", "SEAT names other layers than the offer", seat)
        self.seats.append(seat)
        self.note()
        await trio.sleep(SEAT_DELAY_S)
        _require(not any(type(x) is Step for x in self.peer.waiting(channel)), "SQ-6", "STEP precedes SEATED", seat)
        if channel not in self.peer.channels.open:
            return
        await self.peer.send(Seated(), channel)
        model, fragments, due, job = SequenceModel(limits), list[Step](), deque[list[Passed]](), 0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._answer, channel, due)
            while (arrival := await self.peer.next(channel)) and not isinstance(
                step := arrival.message, Vacate | Error
            ):
                job += 1
                _require(step.job == job, "SQ-6", f"STEP is not job {job}", step)
                _require(len(due) < UNANSWERED_ROWS, "SQ-6", "STEP follows four unanswered passes", step)
                fragments.append(step)
                if not step.more:
                    due.append(self._compute(seat, model, fragments))
                    fragments, self.passes = [], self.passes + 1
                    self.note()
            nursery.cancel_scope.cancel()

    async def _answer(self, channel: int, due: deque[list[Passed]]) -> None:
        while True:
            while self.is_paused or not due:
                await self.change.wait()
            for passed in due.popleft():
                if channel in self.peer.channels.open:
                    await self.peer.send(passed, channel)

    def _compute(self, seat: Seat, model: SequenceModel, steps: list[Step]) -> list[Passed]:
        """Check a whole pass, and return its responses."""
        first, count = steps[0], model.limits.sequences
        _require(not any(each.operations for each in steps[1:]), "SQ-6", "a later fragment has operations", first)
        for operation in first.operations:
            is_valid = operation.sequence < count and model.allows(operation)
            _require(is_valid, "SQ-4", f"the condition of {operation} does not hold", first)
            model.operate(operation)
        # The floors follow the whole pass, so its rows are first tried on a copy.
        trial, rows, responses = model.unlimited_copy(), [], []
        for step in steps:
            shared = [run.sequences for run in step.runs for _ in range(run.count)]
            data, output = step.rows or b"", b""
            inputs = step.tokens or [int.from_bytes(data[at : at + ROW_BYTES]) for at in range(0, len(data), ROW_BYTES)]
            has_right_form = len(inputs) == len(shared) and (not shared or (step.tokens is None) == bool(seat.first))
            _require(has_right_form, "SQ-3", "the input of STEP does not match its runs or its first layer", step)
            for sequences, value in zip(shared, inputs):
                _require(sequences[-1] < count and trial.can_share(sequences), "SQ-3", "a run is invalid", step)
                _require(len(sequences) == 1 or model.limits.rollback is None, "SQ-5", "a run is shared", step)
                context = trial.context(sequences[0])
                token = reference.tm1_layer(seat.first, context, value)  # Its own inverse.
                _require(token < self.offer.vocabulary_size, "LY-6", "a row is not the previous stage's output", step)
                rows.append((sequences, token))
                trial.append(rows[-1:])
                output += reference.tm1_layer(seat.last, context, token).to_bytes(ROW_BYTES)
            responses.append(Passed(job=step.job, rows=output))
        model.append(rows)
        _require(len(rows) <= MAX_PASS_ROWS, "SQ-3", f"a pass has {len(rows)} rows", first)
        _require(
            max(map(len, model.sequences)) <= min(seat.slots, seat.max_context), "SQ-3", "a sequence is too long", first
        )
        return responses


async def mock_stage(t: LiveHarness, offer: ModelOffer, *, is_paused: bool = False) -> MockStage:
    """Connect a stage that serves this offer."""
    stage = MockStage(await t.connect(Role.STAGE, models=(offer,), features=FEATURES), offer, is_paused)
    t.nursery.start_soon(stage.serve)
    return stage
