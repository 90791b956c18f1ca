"""Section 14.11: a stage hands over what its layers keep."""

from __future__ import annotations

from collections.abc import Sequence

from conformance.case import Rung, case
from conformance.live.peer import described
from conformance.live.seating import FEATURES, Place, Seating, chain, offer_of, seat
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed
from dsdproto.registry import Feature, Role
from dsdproto.wire.messages import Kept, Passed


async def _state(t: LiveTestee, head: Seating, places: Sequence[Place]) -> None:
    """What comes before the next PASSED is the state of these places, and that PASSED is right."""
    got = b""
    while not isinstance((arrival := await head.peer.anything(head.channel, "PF-1", "KEPT")).message, Passed):
        if not isinstance(arrival.message, Kept):
            raise Failed("PF-1", "a stage says something else than its state", "KEPT", described(arrival.message))
        got += arrival.message.state
    head.peer.put_back(arrival)
    await head.answered()
    due = b"".join([head.contexts[place].to_bytes(8, "big") for place, _, _ in places]) * (head.last - head.first)
    t.trial.expect("PF-1", "bytes of state before PASSED", len(due), len(got))
    t.trial.expect("PF-2", "the state of these positions", due, got)


@case("stage/hands-over-state", "State comes before the PASSED of each ROWS that asks for it, and of no other",
      clauses=("PF-1", "PF-2"), rung=Rung.LIVE, role=Role.STAGE, serial="seat",
      needs=("PREFILL", "LAYERS"))  # fmt: skip
async def hands_over(t: LiveTestee) -> None:
    first, last = (await offer_of(t)).layers or (0, 1)
    peer = await t.connect(Role.VERIFIER, features=(*FEATURES, int(Feature.PREFILL)))
    head = await seat(t, peer, first=min(first + 1, last - 1))
    pieces = chain([11, 22, 33]), [(9, 2, 44), (4, 9, 55)], [(5, 4, 66)], [(6, 5, 77)]
    for places, state in zip(pieces, (1, 1, None, 1)):
        await head.ask(places, state=state)
    for places in (pieces[0], pieces[1], [], pieces[3]):
        await _state(t, head, places)
