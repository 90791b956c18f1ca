"""A mock head: the verifier that drives a pipeline stage. It reserves the stage's layers with SEAT and sends
activations (*rows*). For the test model TM-1 a row is one 64-bit integer, so the expected output is known exactly."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import trio

from conformance import reference
from conformance.live.peer import Peer
from conformance.live.sessions import Model, NotTestModel
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Error, Hello, ModelOffer, Passed, Rows, Seat, Seated

FEATURES = (1, 3, 5, int(Feature.LAYERS))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
SLOTS, CONTEXT = 48, 32  # KV cache slots and context length that SEAT reserves by default.
BUSY_TIMEOUT_S = 3.0
"""Seconds for the stage to notice that the previous case's head is gone."""
START = reference.context_of([])  # The test model's state before the first token.
RowInput = tuple[int, int, int]
"""(KV cache slot, parent's slot, token)."""


class _NodeUnderTest(Protocol):
    async def hello(self) -> Hello: ...
    async def connect(self, *roles: Role, features: tuple[int, ...]) -> Peer: ...


async def offer_of(t: _NodeUnderTest) -> ModelOffer:
    """Return the stage's offer of TM-1 layers. Raise Unsupported if it has none."""
    for offer in (await t.hello()).models:
        if offer.role == Role.STAGE:
            try:
                Model.parse(offer.name)
                return offer
            except NotTestModel:
                continue
    raise Unsupported("the suite can only check TM-1 test models (S-TM1-6), and this pipeline stage offers none")


@dataclass
class MockHead:
    """A mock head that has reserved the layers of the stage under test."""

    peer: Peer
    channel: int
    offer: ModelOffer
    first: int
    last: int
    job: int = 0
    contexts: dict[int, int] = field(default_factory=dict)
    """The state that the stage's layers must hold, by slot."""
    due: list[tuple[int, list[int]]] = field(default_factory=list)
    """The expected rows of each unanswered job."""

    async def ask(self, places: Sequence[RowInput], **more: Any) -> None:
        """Send ROWS for these positions, without waiting for the output."""
        await self.peer.send(self.rows_of(places, **more), self.channel)

    def rows_of(self, positions: Sequence[RowInput], **more: Any) -> Rows:
        """Return the next ROWS, and record the response that it needs."""
        inputs, outputs = [], []
        for slot, parent, token in positions:
            context = START if slot == parent else self.contexts[parent]
            inputs.append(reference.tm1_layer(self.first, context, token))
            outputs.append(reference.tm1_layer(self.last, context, token))
            self.contexts[slot] = reference.context_after(context, token)
        self.job += 1
        self.due.append((self.job, [] if more.get("quiet") else outputs))
        slots, parents = tuple([position[0] for position in positions]), tuple([position[1] for position in positions])
        rows = b"".join([row.to_bytes(8, "big") for row in inputs])
        message = {"job": self.job, "slots": slots, "parents": parents, "rows": rows, **more}
        return Rows(**message)

    async def answered(self) -> None:
        """Check that the next PASSED has exactly the expected rows."""
        passed = await self.peer.expect(Passed, self.channel, "LY-5")
        job, rows = self.due.pop(0)
        if passed.job != job:
            raise Failed("LY-5", "PASSED does not name the oldest unanswered job", job, passed.job)
        got = [int.from_bytes(passed.rows[at : at + 8], "big") for at in range(0, len(passed.rows), 8)]
        if got != rows or len(passed.rows) != 8 * len(rows):
            raise Failed("S-TM1-6", "the stage's output activations (`rows` in PASSED) are wrong", rows, got)

    async def compute(self, places: Sequence[RowInput], **more: Any) -> None:
        await self.ask(places, **more)
        await self.answered()


def seat_of(offer: ModelOffer, **changes: Any) -> Seat:
    """Return a SEAT that reserves all offered layers. ``changes`` override its fields."""
    first, last = offer.layers or (0, 1)
    values: dict[str, Any] = {"first": first, "last": last, "slots": SLOTS, "max_context": CONTEXT, **changes}
    return Seat(model=offer.name, **values) if "model" not in values else Seat(**values)


async def reserve_stage(t: _NodeUnderTest, peer: Peer | None = None, **changes: Any) -> MockHead:
    """Send SEAT for the stage's layers, retrying while it is busy."""
    offer = await offer_of(t)
    message = seat_of(offer, **changes)
    peer = peer or await t.connect(Role.VERIFIER, features=FEATURES)
    with trio.move_on_after(BUSY_TIMEOUT_S) as waited:
        while True:
            channel = await peer.open(message)
            answer = await peer.anything(channel, "LY-2", "SEATED")
            if not isinstance(answer.message, Error) or answer.message.code != ErrorCode.OVERLOADED:
                break
            await trio.sleep(0.1)
    if not isinstance(answer.message, Seated):
        reason = "the pipeline stage does not accept a request (SEAT) to run model layers that it offers"
        raise Failed("LY-2", reason, "SEATED", answer.message, timed=waited.cancelled_caught)
    return MockHead(peer, channel, offer, message.first, message.last)


def chain(tokens: Sequence[int], start: int = 0) -> list[RowInput]:
    """Return a token sequence in consecutive slots from ``start``."""
    return [(start + n, start + max(n - 1, 0), token) for n, token in enumerate(tokens)]
