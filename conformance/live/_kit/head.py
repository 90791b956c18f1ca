"""Mock the first node of a pipeline-parallel model: reserve a later stage, send it activations and check its output.

In the test model TM-1, a token's activation is one 64-bit integer, so the expected output is known exactly.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import trio

from conformance import reference
from conformance.live._kit.peer import Peer
from conformance.live._kit.sessions import Model, NotTestModel
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Error, Hello, ModelOffer, Passed, Rows, Seat, Seated

LAYERS_FEATURES = (1, 3, 5, int(Feature.LAYERS))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
SLOTS, CONTEXT = 48, 32  # KV cache slots and context length to reserve by default.
BUSY_TIMEOUT_S = 3.0
"""Seconds for the stage to notice that the previous case's mock is gone."""
INITIAL_STATE = reference.context_of([])  # The test model's state before the first token.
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
    """A mock verifier that has reserved layers ``first`` to ``last`` (exclusive) of the stage under test."""

    peer: Peer
    channel: int
    offer: ModelOffer
    first: int
    last: int
    job: int = 0
    contexts: dict[int, int] = field(default_factory=dict)
    """The state that the stage's layers must hold, by slot."""
    due: list[tuple[int, list[int]]] = field(default_factory=list)
    """(job number, expected output activations) of each unanswered request."""

    async def ask(self, places: Sequence[RowInput], **fields: Any) -> None:
        """Send the input activations for these positions, without waiting for the output."""
        await self.peer.send(self.make_request(places, **fields), self.channel)

    def make_request(self, positions: Sequence[RowInput], **fields: Any) -> Rows:
        """Build the next request and record its expected output, which is empty with ``quiet=1``."""
        inputs, outputs = [], []
        for slot, parent, token in positions:
            context = INITIAL_STATE if slot == parent else self.contexts[parent]
            inputs.append(reference.tm1_layer(self.first, context, token))
            outputs.append(reference.tm1_layer(self.last, context, token))
            self.contexts[slot] = reference.context_after(context, token)
        self.job += 1
        self.due.append((self.job, [] if fields.get("quiet") else outputs))
        slots, parents = tuple([position[0] for position in positions]), tuple([position[1] for position in positions])
        rows = b"".join([row.to_bytes(8, "big") for row in inputs])
        message = {"job": self.job, "slots": slots, "parents": parents, "rows": rows, **fields}
        return Rows(**message)

    async def answered(self) -> None:
        """Check that the stage's next response has exactly the expected activations."""
        passed = await self.peer.expect(Passed, self.channel, "LY-5")
        job, rows = self.due.pop(0)
        if passed.job != job:
            raise Failed("LY-5", "PASSED does not name the oldest unanswered job", job, passed.job)
        got = [int.from_bytes(passed.rows[at : at + 8], "big") for at in range(0, len(passed.rows), 8)]
        if got != rows or len(passed.rows) != 8 * len(rows):
            raise Failed("S-TM1-6", "the stage's output activations (`rows` in PASSED) are wrong", rows, got)

    async def compute(self, places: Sequence[RowInput], **fields: Any) -> None:
        await self.ask(places, **fields)
        await self.answered()


def reservation_for(offer: ModelOffer, **changes: Any) -> Seat:
    """Return a request to reserve all offered layers. ``changes`` override its fields."""
    first, last = offer.layers or (0, 1)
    values: dict[str, Any] = {"first": first, "last": last, "slots": SLOTS, "max_context": CONTEXT, **changes}
    return Seat(model=offer.name, **values) if "model" not in values else Seat(**values)


async def reserve_stage(t: _NodeUnderTest, peer: Peer | None = None, **changes: Any) -> MockHead:
    """Reserve the stage's layers, retrying while it is busy."""
    offer = await offer_of(t)
    message = reservation_for(offer, **changes)
    peer = peer or await t.connect(Role.VERIFIER, features=LAYERS_FEATURES)
    with trio.move_on_after(BUSY_TIMEOUT_S) as waited:
        while True:
            channel = await peer.open(message)
            answer = await peer.anything(channel, "LY-2", "SEATED")
            if not isinstance(answer.message, Error) or answer.message.code != ErrorCode.OVERLOADED:
                break
            await trio.sleep(0.1)
    has_failed = isinstance(answer.message, Error) and answer.message.code == ErrorCode.COMPUTE_FAILED
    if has_failed and offer.sequences is not None and message.sequences is None:
        raise Unsupported("the stage accepts only seats with sequences (SQ-1)")
    if not isinstance(answer.message, Seated):
        reason = "the pipeline stage does not accept a request (SEAT) to run model layers that it offers"
        clause = "LY-2" if message.sequences is None else "SQ-1"
        raise Failed(clause, reason, "SEATED", answer.message, timed=waited.cancelled_caught)
    return MockHead(peer, channel, offer, message.first, message.last)


def chain(tokens: Sequence[int], start: int = 0) -> list[RowInput]:
    """Return a token sequence in consecutive slots from ``start``."""
    return [(start + n, start + max(n - 1, 0), token) for n, token in enumerate(tokens)]
