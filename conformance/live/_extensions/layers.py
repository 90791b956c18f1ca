"""Cases for a pipeline stage, which runs some of the target model's layers for a verifier (sections 14.7 to 14.9).

The suite acts as the verifier at the head of the pipeline. It reserves the stage (SEAT), sends activations (ROWS) and
checks the output (PASSED). Each input row is given as (KV cache slot, parent's slot, token).
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from conformance.case import Rung as SuiteLevel
from conformance.case import case
from conformance.live._kit.client import run_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.head import (
    CONTEXT,
    INITIAL_STATE,
    LAYERS_FEATURES,
    SLOTS,
    chain,
    offer_of,
    reservation_for,
    reserve_stage,
)
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery, live_case
from conformance.live._kit.sessions import Model
from conformance.live._kit.verifier import mock_verifier
from conformance.verdict import Failed
from dsdproto.registry import ErrorCode, Feature, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_payload
from dsdproto.wire.messages import Offers, Rows, Vacate


def stage_case(name: str, title: str, *clauses: str, **more: object):  # type: ignore[no-untyped-def]
    """Register a level 3 (live node) case. A stage serves one verifier at a time, so these run serially."""
    more = {"serial": "seat", "needs": ("LAYERS",), **more}
    return case(f"stage/{name}", title, clauses=clauses, rung=SuiteLevel.LIVE, role=Role.STAGE, **more)  # type: ignore[arg-type]


# ---------------------------------------------------------------- rows


@stage_case("chain", "A sequence is computed row by row and in batches", "LY-5", "LY-6", "S-TM1-6", "LY-4")
async def a_chain(t: LiveHarness) -> None:
    verifier = await reserve_stage(t)
    await verifier.compute(chain([11, 22, 33]))
    await verifier.compute([(3, 2, 44)])
    await verifier.compute([(4, 3, 55), (5, 4, 66)])
    await verifier.compute([(slot, slot - 1, slot * 7) for slot in range(6, 30)])


@stage_case("tree", "Branches of one sequence, and a second sequence alongside", "LY-4", "S-TM1-6")
async def a_tree(t: LiveHarness) -> None:
    verifier = await reserve_stage(t)
    await verifier.compute([*chain([5, 6, 7]), *chain([8, 9], start=10)])
    await verifier.compute([(20, 2, 1), (21, 2, 4), (22, 20, 4), (23, 11, 4), (24, 22, 9), (25, 1, 7)])
    await verifier.compute([(26, 24, 3), (27, 25, 3), (28, 23, 3)])


@stage_case("overwritten", "A reused place holds the row that came last", "LY-4", "S-TM1-6")
async def overwritten(t: LiveHarness) -> None:
    verifier = await reserve_stage(t)
    await verifier.compute(chain([5, 6, 7, 8]))
    await verifier.compute([(2, 1, 99), (3, 2, 8)])
    await verifier.compute([(4, 3, 1), (0, 0, 12)])
    await verifier.compute([(1, 0, 13)])


@stage_case("quiet", "Rows sent with `quiet` are still computed", "LY-5", "S-TM1-6")
async def quiet(t: LiveHarness) -> None:
    verifier = await reserve_stage(t)
    await verifier.compute(chain([5, 6, 7]), quiet=1)  # Fill the KV cache without returning activations.
    await verifier.compute([(3, 2, 8)], quiet=0)


@stage_case("in-advance", "Four ROWS may be in flight; the answers come in order", "LY-5")
async def pipelined_rows(t: LiveHarness) -> None:
    verifier = await reserve_stage(t)
    for number in range(4):
        # Send ROWS without waiting for the output.
        await verifier.ask([(slot, max(slot - 1, 0), slot) for slot in range(8 * number, 8 * number + 8)])
    for _ in range(4):
        await verifier.answered()  # Check the output in the next PASSED.


# ---------------------------------------------------------------- reservations


@stage_case("offer", "The offer lists the stage's layers", "LY-1")
async def the_offer(t: LiveHarness) -> None:
    offer = await offer_of(t)
    if offer.layers is None:
        raise Failed("LY-1", "the pipeline stage's model offer lacks its range of `layers`", "two numbers", None)
    first, last = offer.layers
    t.trial.expect("LY-1", "wrong layer hashes for test model TM-1", bytes(32 * (last - first)), offer.digests)
    if last > 16:
        raise Failed("S-TM1-6", "the pipeline stage offers layers beyond the 16 of test model TM-1", "at most 16", last)


@stage_case("some-layers", "A head may request a subset of the layers", "LY-2", "S-TM1-6")
async def some_layers(t: LiveHarness) -> None:
    offer = await offer_of(t)
    first, last = offer.layers or (0, 1)
    verifier = await reserve_stage(t, first=last - 1)
    await verifier.compute(chain([5, 6, 7]))
    second_reservation = await reserve_stage(t, verifier.peer, last=first + 1)
    await second_reservation.compute(chain([5, 6, 7]))


@stage_case("not-offered", "SEAT beyond the offered layers, model or context is refused", "LY-2")
async def not_offered(t: LiveHarness) -> None:
    offer, peer = await offer_of(t), await t.connect(Role.VERIFIER, features=LAYERS_FEATURES)
    last = (offer.layers or (0, 1))[1]
    unavailable, too_long = ErrorCode.MODEL_UNAVAILABLE, ErrorCode.CONTEXT_TOO_LONG
    for code, changes in (
        (unavailable, {"model": "tm-1:v=4096,s=12345"}),
        (unavailable, {"last": last + 1}),
        (too_long, {"max_context": offer.max_context + 1}),
    ):
        if code is too_long and offer.max_context == (1 << 32) - 1:
            continue  # SEAT cannot ask for more.
        await peer.refused(await peer.open(reservation_for(offer, **changes)), "LY-2", code)
    await (await reserve_stage(t, peer)).compute(chain([5, 6]))


@stage_case("one-head", "Another head is refused, until the first one is gone", "LY-2", "LY-3")
async def one_head(t: LiveHarness) -> None:
    verifier = await reserve_stage(t)
    other = await t.connect(Role.VERIFIER, features=LAYERS_FEATURES)
    await other.refused(await other.open(reservation_for(verifier.offer)), "LY-2", ErrorCode.OVERLOADED)
    await verifier.compute(chain([5, 6]))
    await verifier.peer.send(Vacate(), verifier.channel)
    await (await reserve_stage(t, other)).compute(chain([7, 8]))


@stage_case("second-seat", "A head's new seat replaces its old one, and starts empty", "LY-2", "LY-3")
async def second_seat(t: LiveHarness) -> None:
    verifier = await reserve_stage(t)
    await verifier.compute(chain([5, 6]))
    second_reservation = await reserve_stage(t, verifier.peer)
    await verifier.peer.expect(Vacate, verifier.channel, "LY-2")
    second_reservation.contexts = dict(verifier.contexts)
    await second_reservation.ask([(2, 1, 7)])
    await second_reservation.peer.refused(second_reservation.channel, "LY-4", ErrorCode.MESSAGE_INVALID)


# ---------------------------------------------------------------- refused requests


async def _refuse_rows(t: LiveHarness, row: Refusal, after: Recovery | None = None, **changes: Any) -> None:
    """The stage must reject these inputs as invalid, and then serve a new reservation."""
    if after:
        lost = await reserve_stage(t)
        await lost.compute(chain(range(5, 17)))
        await lost.peer.hang_up()
    verifier = await reserve_stage(t)
    await verifier.compute(chain([5, 6]))
    verifier.contexts = {**dict.fromkeys(range(SLOTS), INITIAL_STATE), **verifier.contexts}
    await verifier.ask(row.invalid, **changes)
    await verifier.peer.refused(verifier.channel, "LY-4", ErrorCode.MESSAGE_INVALID)
    await (await reserve_stage(t, verifier.peer)).compute(chain([5, 6]))


refusals(_refuse_rows, "stage/", also="E-3", needs=("LAYERS",), serial="seat", repeat=[Recovery.REASSIGNMENT], rows=[
    Refusal("place-beyond", "A place out of range is refused", "LY-4", [(SLOTS, 1, 7)]),
    Refusal("no-parent", "A row whose parent place is empty is refused", "LY-4", [(2, 9, 7)]),
    Refusal("parent-after-child", "A row that precedes its parent in ROWS is refused", "LY-4", [(3, 2, 7), (2, 1, 7)]),
    Refusal("job-out-of-turn", "A job out of order is refused", "LY-4", [(2, 1, 7)], job=3),
    Refusal("too-long", "A sequence beyond `max_context` is refused", "LY-4",
            [(n, n - 1, 7) for n in range(2, CONTEXT + 1)]),
])  # fmt: skip


@stage_case("uneven", "ROWS with mismatched list lengths is refused", "LY-4", "E-3")
async def uneven(t: LiveHarness) -> None:
    good = cbor.decode(encode_payload(Rows(job=1, slots=(0, 1), parents=(0, 0), rows=bytes(16))))
    peer = await t.connect(Role.VERIFIER, features=LAYERS_FEATURES)
    for key, value in ((3, bytes(9)), (4, bytes(17))):  # three parents; seventeen bytes for two rows
        verifier = await reserve_stage(t, peer)
        await verifier.peer.frame(MessageType.ROWS, verifier.channel, cbor.encode({**good, key: value}))
        await verifier.peer.refused(verifier.channel, "LY-4", ErrorCode.MESSAGE_INVALID)
        await (await reserve_stage(t, verifier.peer)).compute(chain([5, 6]))


# ---------------------------------------------------------------- further cases


@live_case("leader/offers-later", "A connected verifier may offer a target later", "C-18", "L-1", "S-17",
           needs=("LAYERS",))  # fmt: skip
async def offers_later(t: LiveHarness) -> None:
    """Its HELLO had another model."""
    hello = {"features": (1, 3, 5, int(Feature.LAYERS))}
    hand = await mock_verifier(t, Model(t.site.vocabulary()), connect=hello)
    hand.model = t.own_model()
    offer = hand.model.offer(hand.max_context)
    others = replace(offer, role=int(Role.STAGE), layers=(4, 6), digests=bytes(64), slots=100)
    others = replace(others, sequences=2, saved_slots=100)
    await hand.peer.send(Offers(models=(others, offer)))
    await hand.peer.alive("C-18")
    await run_stream(t, solo_session(t, max_tokens=12))
