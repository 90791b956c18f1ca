"""Conformance cases for which draft proposals a leader accepts, counts, refuses and announces (SPEC.md, section 12).

The suite mocks the client, the drafters and the verifier, and releases one verdict per step. A proposal is given as
(tokens, optional parents, base prefix), where parent 0 is the base. The root of the draft tree is the verified prefix.
The leader limits each drafter's outstanding draft nodes with flow-control credit, and announces progress in ADVANCE.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import trio

from conformance.live._kit.client import open_stream, solo_session
from conformance.live._kit.drafter import DraftSession, MockDrafter, mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.recovery import recover
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import Recovery, live_case
from conformance.live._kit.sessions import Prefix, Session, make_session
from conformance.live._kit.stepping import WASTE_CAUSES, SteppedSession, start_stepped_session
from conformance.live._kit.verifier import MockVerifier, delayed_by, mock_verifier
from conformance.verdict import Failed, Skipped, Unsupported
from dsdproto.registry import DetachReason, ErrorCode, Feature, MessageType, Role
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.messages import Advance, Attach, Attached, Detach, Error, Propose, Verdict, Verify

MAX_CREDIT_USED = 255
"""Maximum number of draft nodes that a case sends to exhaust a credit."""
FLOOD_MESSAGES = 400
"""Number of PROPOSE messages without a new node: six times what the specification advises a leader to tolerate."""
MAX_WAIT_ROUNDS = 100
"""Rounds within which a leader should send ADVANCE, or release a drafter that is always wrong."""
INVALID, PROPOSAL = ErrorCode.MESSAGE_INVALID, ErrorCode.PROPOSAL_INVALID


def _require_trees(drafter: DraftSession) -> None:
    if Feature.TREES not in drafter.peer.features:
        raise Skipped("the leader does not support TREES")


# ---------------------------------------------------------------- accepted proposals


@live_case("leader/drafts-at-the-bounds",
           "The lowest and highest token id, and one token below different parents, are accepted", "D-9", "D-4",
           "D-3")  # fmt: skip
async def at_the_bounds(t: LiveHarness) -> None:
    session = await start_stepped_session(t)  # Returns once the first VERIFY is pending.
    drafter = await session.drafter()
    drafter.require_credit(6)  # Skip the case unless the leader grants credit for this many draft nodes.
    max_token_id = session.verified.model.v - 1  # `v` is the vocabulary size.
    await drafter.propose((max_token_id, max_token_id, 0), base=session.root)
    if Feature.TREES in drafter.peer.features and drafter.attach.width > 1:
        await drafter.propose((4, 5, 5), (0, 0, 1), base=session.root)
    await session.close()


@live_case("leader/drafts-wider", "A draft node with more than `width` children is not an error", "D-15",
           needs=("TREES",))  # fmt: skip
async def wider(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    count = drafter.attach.width + 1
    drafter.require_credit(count + 1)
    await drafter.propose(tuple(range(4, 4 + count)), (0,) * count, base=session.root)
    await drafter.propose((4 + count,), base=session.root)
    await session.close("D-15")


@live_case("leader/drafts-sure-and-wrong", "Scores do not decide: best on a wrong token, worst on the right", "D-5",
           "S-17")  # fmt: skip
async def sure_and_wrong(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    for _ in range(3):
        drafter.require_credit(4)
        (right,) = session.verified.ahead(1)
        # Give wrong tokens the best score (0), and the target's next token the worst (255).
        await drafter.propose(session.verified.other(session.root), base=session.root, score=0)
        await drafter.propose((right,), base=session.root, score=255)
        await drafter.propose(session.verified.other((*session.root, right)), base=(*session.root, right), score=0)
        await session.step()
    await session.close()


@live_case("leader/drafts-all-numbered",
           "Stale, wrong, duplicate and orphaned nodes are numbered too, so later `ref`s match", "D-4", "D-7",
           "D-9")  # fmt: skip
async def all_numbered(t: LiveHarness) -> None:
    """Send drafts that the leader will discard, then three correct tokens, which ADVANCE may refer to by number."""
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    await session.step()
    for _ in range(2):
        drafter.require_credit(6)
        root, wrong = session.root, session.verified.other(session.root)
        await drafter.propose(root[-1:], base=root[:-1])
        await drafter.propose(session.verified.other(root[:-1]), base=root[:-1])
        await drafter.propose(wrong, base=root)
        await drafter.propose(wrong, base=root)
        await drafter.propose((5,), base=(*root, *wrong, 4))
        await drafter.propose(session.verified.ahead(3), base=root)
        await session.step(3)
    await session.close()


@live_case("leader/drafts-own-numbers", "`ref` to a shared draft node uses each drafter's own numbering", "D-7", "D-4")
async def own_numbers(t: LiveHarness) -> None:
    """Two drafters propose the same correct tokens. One sends a wrong token first, which shifts its node numbers."""
    session = await start_stepped_session(t)
    drafter, other = await session.drafter(), await session.drafter()
    other.require_credit(3)
    await drafter.propose(session.verified.ahead(2), base=session.root)
    await other.propose(session.verified.other(session.root), base=session.root)
    await other.propose(session.verified.ahead(2), base=session.root)
    await session.step(2)
    await session.close()


@live_case("leader/drafts-all-told", "Every drafter gets ADVANCE, even a silent, slow or late one", "D-18", "D-7")
async def all_get_advance(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    await session.drafter()
    slow = await session.drafter(answers=False)
    await session.step(2)
    if slow.detached is None and slow.error is None:
        await slow.answer()
    await session.drafter()
    await session.step()
    reached = len(session.root)
    for _ in range(MAX_WAIT_ROUNDS):
        active = [each for each in session.drafters if each.credit and each.detached is None]
        announced = min((state.session.position for state in active), default=reached)
        if announced >= reached:
            return
        await session.step()
    raise Failed(
        "D-18", f"a drafter gets no ADVANCE for verified tokens in {MAX_WAIT_ROUNDS} rounds", reached, announced
    )


# ---------------------------------------------------------------- credit


async def _exhaust_credit(drafter: DraftSession, base: Prefix, first: Prefix) -> None:
    """Exhaust the credit with a chain below ``base`` that begins with ``first``."""
    if drafter.credit_left > MAX_CREDIT_USED:
        raise Skipped(f"this case must fill the draft token allowance, but {drafter.max_credit} tokens are too many")
    if drafter.credit_left > 0:
        await drafter.propose((*first, *(4,) * drafter.credit_left)[: drafter.credit_left], base=base)


@live_case("leader/credit-in-full", "Each drafter may use the greatest credit announced, and reuse what ADVANCE frees",
           "D-6")  # fmt: skip
async def credit_in_full(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter, other = await session.drafter(), await session.drafter()
    for _ in range(2):
        await _exhaust_credit(drafter, session.root, session.verified.other(session.root))
        await _exhaust_credit(other, session.root, session.verified.ahead(1))
        before = session.root
        await session.step()
        if drafter.session.position > len(before):
            await drafter.propose(session.verified.other(before), base=before)  # as if sent before ADVANCE arrived
    for each in (drafter, other):
        await _exhaust_credit(each, session.root, (5,))
    await session.close("D-6")


@live_case("leader/credit-over-rounds", "One node over the credit is refused, counting earlier messages and rounds",
           "D-6")  # fmt: skip
async def credit_over_rounds(t: LiveHarness) -> None:
    """A leader need not count dropped nodes. If it does not refuse, `stats` of END shows whether it kept them all."""
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    drafter.require_credit(3)
    await drafter.propose((*session.verified.ahead(1), 4, 5), base=session.root)
    await session.step()
    await _exhaust_credit(drafter, session.root, (6,))
    await drafter.propose((7,), base=session.root)
    try:
        stats = await session.final_stats()
    except (Failed, Skipped):
        if drafter.error is None:
            raise
        await drafter.refused("D-6", ErrorCode.CREDIT_EXCEEDED)
        return
    if (retained := stats.waste[WASTE_CAUSES.index("unverified")]) > drafter.max_credit:
        reason = "the leader keeps more draft tokens than it allowed the drafter to send"
        raise Failed("D-6", reason, drafter.max_credit, retained)


# ---------------------------------------------------------------- refused proposals

Act = Callable[[SteppedSession, DraftSession], Awaitable[None]]


async def _refuse_drafts(t: LiveHarness, row: Refusal) -> None:
    """The row's action gets the drafter refused, and the session goes on."""
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    await session.step()
    drafter.require_credit(4)
    await row.invalid(session, drafter)
    await drafter.refused(row.clause, *row.codes)
    await session.step()


def _propose_with_field(key: int, feature: Feature, *values: int) -> Act:
    """Return an action that proposes two tokens, with the bytes ``values`` in field ``key``."""

    async def act(session: SteppedSession, drafter: DraftSession) -> None:
        if feature not in drafter.peer.features:
            raise Skipped(f"the leader does not support {feature.name}")
        message = Propose(position=len(session.root), base=session.verified.short, tokens=(4, 5))
        item = {**cbor.decode(encode_payload(message)), key: bytes(values)}
        await drafter.peer.frame(int(MessageType.PROPOSE), drafter.channel, cbor.encode(item), "violates D-3")

    return act


async def _duplicate_siblings(session: SteppedSession, drafter: DraftSession) -> None:
    _require_trees(drafter)
    await drafter.propose((4, 5, 5), (0, 1, 1), base=session.root)


async def _bad_id_later(session: SteppedSession, drafter: DraftSession) -> None:
    await drafter.propose((4, session.verified.model.v, 5), base=session.root)


async def _bad_id_stale(session: SteppedSession, drafter: DraftSession) -> None:
    await drafter.propose((session.verified.model.v,), base=session.root[:-1])


async def _send_advance(session: SteppedSession, drafter: DraftSession) -> None:
    # Deliberately invalid, so exempt from the suite's own checks.
    await drafter.say(Advance(position=len(session.root), ref=0, tokens=()), wild=True)


def _flood(make: Callable[[SteppedSession], tuple[Prefix, Prefix]]) -> Act:
    """Return an action that sends the same proposal many times. ``make`` returns its (base prefix, tokens)."""

    async def act(session: SteppedSession, drafter: DraftSession) -> None:
        base, tokens = make(session)
        frame = encode_message(drafter.channel, drafter.proposal(tokens, base=base))
        await drafter.peer.raw(frame * FLOOD_MESSAGES, f"{FLOOD_MESSAGES} PROPOSE messages without a new node")

    return act


FLOODED, EXCEEDED = ErrorCode.FLOODED, ErrorCode.CREDIT_EXCEEDED


refusals(_refuse_drafts, "leader/drafts-", also="E-3", rows=[
    Refusal("parents-short", "Fewer parents than tokens are refused", "D-3", _propose_with_field(4, Feature.TREES, 0),
            INVALID),
    Refusal("own-parent", "A node that is its own parent is refused", "D-3",
            _propose_with_field(4, Feature.TREES, 0, 2), INVALID),
    Refusal("scores-long", "More scores than tokens are refused", "D-3",
            _propose_with_field(5, Feature.SCORES, 4, 4, 4), INVALID),
    Refusal("twins-below", "Two siblings with the same token in one PROPOSE are refused", "D-3", _duplicate_siblings,
            PROPOSAL),
    Refusal("outside-later", "A token outside the vocabulary is refused after valid ones", "D-4", _bad_id_later,
            PROPOSAL),
    Refusal("outside-behind", "A token outside the vocabulary is refused below an old base", "D-4", _bad_id_stale,
            PROPOSAL),
    Refusal("advance", "ADVANCE from a drafter is refused", "D-1", _send_advance, ErrorCode.MESSAGE_UNEXPECTED),
    Refusal("stale-flood", "A flood of stale proposals is refused, although they use no credit", "D-19",
            _flood(lambda session: (session.root[:-1], session.root[-1:])), FLOODED),
    Refusal("duplicate-flood", "A flood of identical proposals is refused", "D-19",
            _flood(lambda session: (session.root, (4,))), FLOODED, EXCEEDED),
    Refusal("orphan-flood", "A flood of proposals below an unknown base is refused", "D-19",
            _flood(lambda session: ((*session.root, 4), (5,))), FLOODED, EXCEEDED),
])  # fmt: skip


# ---------------------------------------------------------------- drafters that must not be attached again


async def _expect_no_reattach(session: SteppedSession) -> None:
    """Check that no drafter is attached twice. Connecting a new one makes the leader reconsider all of them."""
    await session.drafter()
    await session.step()
    for each in session.drafters:
        if sum(isinstance(arrival.message, Attach) for arrival in each.peer.arrivals) > 1:
            raise Failed("D-13", f"{each.peer.name} left or was removed, but gets ATTACH again on the same link")


@live_case("leader/drafters-stay-out",
           "Drafters that failed, were refused or left before ATTACHED are not attached again", "D-13",
           "D-1")  # fmt: skip
async def stay_out(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    failed, wrong, early = await session.drafter(), await session.drafter(), await session.drafter(answers=False)
    await failed.leave(Error(code=int(ErrorCode.COMPUTE_FAILED), clause="D-8", text="failure simulated by the suite"))
    await wrong.propose((session.verified.model.v,), base=session.root)
    await wrong.refused("D-4", PROPOSAL)
    await early.leave(Detach(reason=int(DetachReason.LEAVING)))
    await _expect_no_reattach(session)


@live_case("leader/drafter-released-stays-out", "A drafter that was released is not attached again", "D-13")
async def released_stays_out(t: LiveHarness) -> None:
    session = await start_stepped_session(t)
    drafter = await session.drafter()
    for _ in range(MAX_WAIT_ROUNDS):
        if drafter.detached is not None:
            return await _expect_no_reattach(session)
        if drafter.credit > drafter.outstanding:
            await drafter.propose(session.verified.other(session.root), base=session.root)
        await session.step()
    raise Skipped(f"this case needs the leader to drop an always-wrong drafter; it did not in {MAX_WAIT_ROUNDS} rounds")


# ---------------------------------------------------------------- violations while the session runs

UNEXPECTED = ErrorCode.MESSAGE_UNEXPECTED


async def _expect_refusal(drafter: MockDrafter, row: Refusal) -> None:
    await drafter.until(lambda: bool(drafter.errors), row.clause, "a drafter's violation was not refused")
    error = drafter.errors[0]
    if error.code not in row.codes:
        wanted = " or ".join(code.name for code in row.codes)
        raise Failed(row.clause, "wrong ERROR code sent to drafter", wanted, error)
    await drafter.peer.alive("E-3")


async def _bad_drafter_after(t: LiveHarness, row: Refusal, after: Recovery, connect: dict[str, Any]) -> None:
    drafter = await mock_drafter(t, t.own_model().drafter(), silent, connect=connect)
    recovered = await recover(t, after)
    await drafter.until(lambda: bool(drafter.seats), "L-1", "no ATTACH")
    await drafter.peer.alive("H-2")
    await row.invalid(drafter, drafter.seats[-1])
    await _expect_refusal(drafter, row)
    recovered.verifier.allow()
    await recovered.read_to_end()


async def _refuse_drafter(t: LiveHarness, row: Refusal, after: Recovery | None = None, **connect: Any) -> None:
    """The drafter misbehaves once while a VERIFY is held back; it loses its channel, and nobody else notices."""
    t.trial.referee.mocks.allow(row.clause)
    if after:
        return await _bad_drafter_after(t, row, after, connect)
    model = t.own_model()
    done = trio.Event()

    async def twist(hand: MockVerifier, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        if request.round == 2:
            with trio.move_on_after(t.trial.seconds(8.0)):
                await done.wait()
        return right

    async def style(hand: MockDrafter, seat: DraftSession) -> None:
        if seat.session.committed:
            await row.invalid(hand, seat)
            hand.style = silent

    verifier = await mock_verifier(t, model, twist=twist)
    drafter = await mock_drafter(t, model.drafter(), style, connect=connect)
    good = await mock_drafter(t, model.drafter(60_000, 2), connect={"name": "good-drafter"})
    stream = await open_stream(t, solo_session(t, max_tokens=16))
    await stream.start()
    await verifier.until(lambda: len(verifier.requests) >= 2, "L-6", "no second VERIFY")
    await _expect_refusal(drafter, row)
    done.set()
    await stream.finish()
    t.trial.expect("D-13", "a drafter removed by ERROR is wrongly reattached", 1, len(drafter.seats))
    t.trial.expect("L-7", "one drafter's violation causes an ERROR to another drafter", [], good.errors)


async def _outside_vocabulary(hand: MockDrafter, seat: DraftSession) -> None:
    await seat.propose((hand.model.v,))


async def _siblings(hand: MockDrafter, seat: DraftSession) -> None:
    if Feature.TREES not in seat.peer.features:
        raise Unsupported("this case needs branching drafts, but the leader does not support TREES")
    await seat.propose((4, 5, 4), (0, 0, 0))


async def _tree(hand: MockDrafter, seat: DraftSession) -> None:
    await seat.propose((4, 5), (0, 0))


async def _wild_parent(hand: MockDrafter, seat: DraftSession) -> None:
    message = Propose(position=seat.session.position, base=seat.session.short, tokens=(4, 5))
    item = {**cbor.decode(encode_payload(message)), 4: bytes((0, 9))}
    await seat.peer.frame(
        int(MessageType.PROPOSE), seat.channel, cbor.encode(dict(sorted(item.items()))), "invalid parent"
    )


async def _cycle(hand: MockDrafter, seat: DraftSession) -> None:
    message = Propose(position=seat.session.position, base=seat.session.short, tokens=(4, 5, 6))
    item = {**cbor.decode(encode_payload(message)), 4: bytes((0, 3, 2))}
    await seat.peer.frame(int(MessageType.PROPOSE), seat.channel, cbor.encode(dict(sorted(item.items()))), "a cycle")


async def _short_scores(hand: MockDrafter, seat: DraftSession) -> None:
    message = Propose(position=seat.session.position, base=seat.session.short, tokens=(4, 5, 6))
    item = {**cbor.decode(encode_payload(message)), 5: bytes(2)}
    await seat.peer.frame(int(MessageType.PROPOSE), seat.channel, cbor.encode(item), "two scores for three tokens")


async def _beyond_credit(hand: MockDrafter, seat: DraftSession) -> None:
    left = seat.credit + 1
    while left > 0:
        count = min(left, 200)
        left -= count
        await seat.propose(tuple(4 + i % (hand.model.v - 8) for i in range(count)))


async def _useless_flood(hand: MockDrafter, seat: DraftSession) -> None:
    """Messages that bring no new node: each repeats one node that the trie holds, within the credit as it counts."""
    session = seat.session
    again = Propose(position=len(session.prompt), base=session.digest_of(session.prompt)[:16], tokens=(4,))
    # In one piece: whoever is refused in the middle of it is heard at once, however slow this machine is.
    await seat.peer.raw(encode_message(seat.channel, again) * 400, "400 PROPOSE messages without a new node")


async def _attached_again(hand: MockDrafter, seat: DraftSession) -> None:
    await seat.peer.send(Attached(model=hand.model.name), seat.channel, wild=True)


async def _verdict(hand: MockDrafter, seat: DraftSession) -> None:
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
async def before_attached(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.05))
    peer = await t.connect(Role.DRAFTER, models=(model.drafter().offer(),))
    stream = await open_stream(t, solo_session(t))
    channel, attach = await peer.opening(Attach, "L-1")
    session = make_session(t.rng, model)
    await peer.send(Propose(position=len(attach.contract.prompt), base=session.short, tokens=(4,)), channel, wild=True)
    await peer.refused(channel, "CH-7", UNEXPECTED)
    await stream.start()
    await stream.finish()
