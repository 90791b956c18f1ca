"""Drafters that break rules: each costs its drafts, and the stream is that of the target all the same."""

from __future__ import annotations

from typing import Any

import trio

from conformance.live import hands
from conformance.live._leader_recovery import recover
from conformance.live._recovery import Recovery
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.hands import DrafterHand, DraftSession, VerifierHand
from conformance.live.hands import delayed_by as pace
from conformance.live.sessions import Session, make_session
from conformance.live.streams import open_stream
from conformance.live.streams import solo_session as solo
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.messages import (
    Attach,
    Attached,
    Propose,
    Verdict,
    Verify,
)

PROPOSAL, INVALID = ErrorCode.PROPOSAL_INVALID, ErrorCode.MESSAGE_INVALID
UNEXPECTED = ErrorCode.MESSAGE_UNEXPECTED


async def _expect_refusal(drafter: DrafterHand, row: Refusal) -> None:
    await drafter.until(lambda: bool(drafter.errors), row.clause, "a drafter's violation was not refused")
    error = drafter.errors[0]
    if error.code not in row.codes:
        wanted = " or ".join(code.name for code in row.codes)
        raise Failed(row.clause, "wrong ERROR code sent to drafter", wanted, error)
    await drafter.peer.alive("E-3")


async def _bad_drafter_after(t: LiveTestee, row: Refusal, after: Recovery, connect: dict[str, Any]) -> None:
    drafter = await hands.drafter(t, t.own_model().drafter(), hands.silent, connect=connect)
    recovered = await recover(t, after)
    await drafter.until(lambda: bool(drafter.seats), "L-1", "no ATTACH")
    await drafter.peer.alive("H-2")
    await row.invalid(drafter, drafter.seats[-1])
    await _expect_refusal(drafter, row)
    recovered.verifier.allow()
    await recovered.read_to_end()


async def _refuse_drafter(t: LiveTestee, row: Refusal, after: Recovery | None = None, **connect: Any) -> None:
    """The drafter misbehaves once while a VERIFY is held back; it loses its channel, and nobody else notices."""
    t.trial.referee.mocks.allow(row.clause)
    if after:
        return await _bad_drafter_after(t, row, after, connect)
    model = t.own_model()
    done = trio.Event()

    async def twist(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        if request.round == 2:
            with trio.move_on_after(t.trial.seconds(8.0)):
                await done.wait()
        return right

    async def style(hand: DrafterHand, seat: DraftSession) -> None:
        if seat.session.committed:
            await row.invalid(hand, seat)
            hand.style = hands.silent

    verifier = await hands.verifier(t, model, twist=twist)
    drafter = await hands.drafter(t, model.drafter(), style, connect=connect)
    good = await hands.drafter(t, model.drafter(60_000, 2), connect={"name": "good-drafter"})
    stream = await open_stream(t, solo(t, max_tokens=16))
    await stream.start()
    await verifier.until(lambda: len(verifier.requests) >= 2, "L-6", "no second VERIFY")
    await _expect_refusal(drafter, row)
    done.set()
    await stream.finish()
    t.trial.expect("D-13", "a drafter removed by ERROR is wrongly reattached", 1, len(drafter.seats))
    t.trial.expect("L-7", "one drafter's violation causes an ERROR to another drafter", [], good.errors)


async def _outside_vocabulary(hand: DrafterHand, seat: DraftSession) -> None:
    await seat.propose((hand.model.v,))


async def _siblings(hand: DrafterHand, seat: DraftSession) -> None:
    if Feature.TREES not in seat.peer.features:
        raise Unsupported("this case needs branching drafts, but the leader does not support TREES")
    await seat.propose((4, 5, 4), (0, 0, 0))


async def _tree(hand: DrafterHand, seat: DraftSession) -> None:
    await seat.propose((4, 5), (0, 0))


async def _wild_parent(hand: DrafterHand, seat: DraftSession) -> None:
    message = Propose(position=seat.session.position, base=seat.session.short, tokens=(4, 5))
    item = {**cbor.decode(encode_payload(message)), 4: bytes((0, 9))}
    await seat.peer.frame(
        int(MessageType.PROPOSE), seat.channel, cbor.encode(dict(sorted(item.items()))), "invalid parent"
    )


async def _cycle(hand: DrafterHand, seat: DraftSession) -> None:
    message = Propose(position=seat.session.position, base=seat.session.short, tokens=(4, 5, 6))
    item = {**cbor.decode(encode_payload(message)), 4: bytes((0, 3, 2))}
    await seat.peer.frame(int(MessageType.PROPOSE), seat.channel, cbor.encode(dict(sorted(item.items()))), "a cycle")


async def _short_scores(hand: DrafterHand, seat: DraftSession) -> None:
    message = Propose(position=seat.session.position, base=seat.session.short, tokens=(4, 5, 6))
    item = {**cbor.decode(encode_payload(message)), 5: bytes(2)}
    await seat.peer.frame(int(MessageType.PROPOSE), seat.channel, cbor.encode(item), "two scores for three tokens")


async def _beyond_credit(hand: DrafterHand, seat: DraftSession) -> None:
    left = seat.credit + 1
    while left > 0:
        count = min(left, 200)
        left -= count
        await seat.propose(tuple(4 + i % (hand.model.v - 8) for i in range(count)))


async def _useless_flood(hand: DrafterHand, seat: DraftSession) -> None:
    """Messages that bring no new node: each repeats one node that the trie holds, within the credit as it counts."""
    session = seat.session
    again = Propose(position=len(session.prompt), base=session.digest_of(session.prompt)[:16], tokens=(4,))
    # In one piece: whoever is refused in the middle of it is heard at once, however slow this machine is.
    await seat.peer.raw(encode_message(seat.channel, again) * 400, "400 PROPOSE messages without a new node")


async def _attached_again(hand: DrafterHand, seat: DraftSession) -> None:
    await seat.peer.send(Attached(model=hand.model.name), seat.channel, wild=True)


async def _verdict(hand: DrafterHand, seat: DraftSession) -> None:
    await seat.peer.send(Verdict(round=1, accepted=0, token=4, digest=bytes(16), margin=0), seat.channel, wild=True)


refusals(_refuse_drafter, "leader/drafter-", also="E-3 L-7 S-17", bracket=True,
         repeat=[Recovery.REASSIGNMENT, Recovery.TAKEOVER], rows=[
    Refusal("token-outside", "A proposed token outside the vocabulary is refused", "D-4", _outside_vocabulary,
            PROPOSAL),
    Refusal("sibling-twice", "The same token twice below one node is refused", "D-3", _siblings, PROPOSAL),
    Refusal("parent-wild", "A parent that does not exist is refused", "R-8 D-3", _wild_parent, INVALID),
    Refusal("parent-cycle", "A cycle of parents is refused", "R-8 D-3", _cycle, INVALID),
    Refusal("scores-short", "Fewer scores than tokens are refused", "R-8", _short_scores, INVALID),
    Refusal("beyond-credit", "More nodes than the credit allows are refused", "D-6", _beyond_credit,
            ErrorCode.CREDIT_EXCEEDED),
    Refusal("useless-flood", "A flood of proposals without new nodes is refused", "D-19", _useless_flood,
            ErrorCode.FLOODED, ErrorCode.CREDIT_EXCEEDED),
    Refusal("attached-twice", "A second ATTACHED is refused", "CH-7 D-1", _attached_again, UNEXPECTED),
    Refusal("says-verdict", "VERDICT from a drafter is refused", "CH-6 D-1", _verdict, UNEXPECTED),
    Refusal("trees-unagreed", "`parents` without the feature TREES is refused", "C-10", _tree, INVALID,
            features=(3, 5)),
])  # fmt: skip


@live_case("leader/drafter-before-attached", "PROPOSE before ATTACHED is refused", "CH-7", "D-14", "D-1", "E-3",
           bracket=True)  # fmt: skip
async def before_attached(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.05))
    peer = await t.connect(Role.DRAFTER, models=(model.drafter().offer(),))
    stream = await open_stream(t, solo(t))
    channel, attach = await peer.opening(Attach, "L-1")
    session = make_session(t.rng, model)
    await peer.send(Propose(position=len(attach.contract.prompt), base=session.short, tokens=(4,)), channel, wild=True)
    await peer.refused(channel, "CH-7", UNEXPECTED)
    await stream.start()
    await stream.finish()
