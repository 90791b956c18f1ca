"""The head's side of the layers plane: a seat at a stage, and rows. Of TM-1 each has one right form."""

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

FEATURES = (1, 3, 5, int(Feature.LAYERS))
SLOTS, CONTEXT = 48, 32
BUSY = 3.0
"""Seconds for the testee to notice that the head of the case before is gone."""
START = reference.context_of([])
Place = tuple[int, int, int]
"""place, place of the position before it, token"""


class _Testee(Protocol):
    async def hello(self) -> Hello: ...
    async def connect(self, *roles: Role, features: tuple[int, ...]) -> Peer: ...


async def offer_of(t: _Testee) -> ModelOffer:
    """Layers of a TM-1 target. Raises Unsupported where the testee has none."""
    for offer in (await t.hello()).models:
        if offer.role == Role.STAGE:
            try:
                Model.parse(offer.name)
                return offer
            except NotTestModel:
                continue
    raise Unsupported("only of TM-1 the suite knows what layers give (S-TM1-6), and this stage has none of it")


@dataclass
class Seating:
    """The suite as a head, with its seat at the testee."""

    peer: Peer
    channel: int
    offer: ModelOffer
    first: int
    last: int
    job: int = 0
    contexts: dict[int, int] = field(default_factory=dict)
    """by place, what its layers have to keep"""
    due: list[tuple[int, list[int]]] = field(default_factory=list)
    """rows that are still to come, by job"""

    async def ask(self, places: Sequence[Place], **more: Any) -> None:
        """Send positions to be computed."""
        entering, leaving = [], []
        for slot, parent, token in places:
            context = START if slot == parent else self.contexts[parent]
            entering.append(reference.tm1_layer(self.first, context, token))
            leaving.append(reference.tm1_layer(self.last, context, token))
            self.contexts[slot] = reference.context_after(context, token)
        self.job += 1
        self.due.append((self.job, [] if more.get("quiet") else leaving))
        slots, parents = tuple([place[0] for place in places]), tuple([place[1] for place in places])
        rows = b"".join([row.to_bytes(8, "big") for row in entering])
        message = {"job": self.job, "slots": slots, "parents": parents, "rows": rows, **more}
        await self.peer.send(Rows(**message), self.channel)

    async def answered(self) -> None:
        """The next answer is the only right one."""
        passed = await self.peer.expect(Passed, self.channel, "LY-5")
        job, rows = self.due.pop(0)
        if passed.job != job:
            raise Failed("LY-5", "PASSED names another job than the oldest that is open", job, passed.job)
        said = [int.from_bytes(passed.rows[at : at + 8], "big") for at in range(0, len(passed.rows), 8)]
        if said != rows or len(passed.rows) != 8 * len(rows):
            raise Failed("S-TM1-6", "the rows that leave these layers are wrong", rows, said)

    async def compute(self, places: Sequence[Place], **more: Any) -> None:
        await self.ask(places, **more)
        await self.answered()


def seat_of(offer: ModelOffer, **changes: Any) -> Seat:
    first, last = offer.layers or (0, 1)
    values: dict[str, Any] = {"first": first, "last": last, "slots": SLOTS, "max_context": CONTEXT, **changes}
    return Seat(model=offer.name, **values) if "model" not in values else Seat(**values)


async def seat(t: _Testee, peer: Peer | None = None, **changes: Any) -> Seating:
    """Take the testee's layers."""
    offer = await offer_of(t)
    message = seat_of(offer, **changes)
    peer = peer or await t.connect(Role.VERIFIER, features=FEATURES)
    with trio.move_on_after(BUSY) as waited:
        while True:
            channel = await peer.open(message)
            answer = await peer.anything(channel, "LY-2", "SEATED")
            if not isinstance(answer.message, Error) or answer.message.code != ErrorCode.OVERLOADED:
                break
            await trio.sleep(0.1)
    if not isinstance(answer.message, Seated):
        said = "the testee does not give out a seat for layers that it offers"
        raise Failed("LY-2", said, "SEATED", answer.message, timed=waited.cancelled_caught)
    return Seating(peer, channel, offer, message.first, message.last)


def chain(tokens: Sequence[int], start: int = 0) -> list[Place]:
    """A text in places that follow one another."""
    return [(start + n, start + max(n - 1, 0), token) for n, token in enumerate(tokens)]
