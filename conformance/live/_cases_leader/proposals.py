"""Leader cases for section 12, round by round: which proposals it accepts, counts, refuses and announces."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from conformance.live._stepping import CAUSES, Prefix, ScriptedDrafter, SteppedSession, stepping
from conformance.live.cases_leader import leader_case
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DetachReason, ErrorCode, Feature, MessageType
from dsdproto.wire import cbor
from dsdproto.wire.codec import encode_message, encode_payload
from dsdproto.wire.messages import Advance, Attach, Detach, Error, Propose

MAX_CREDIT_USED = 255
"""Maximum number of draft nodes that a case sends to exhaust a credit."""
FLOOD = 400
"""Number of PROPOSE messages without a new node: six times what the specification advises a leader to tolerate."""
MAX_WAIT_ROUNDS = 100
"""Rounds within which a leader should send ADVANCE, or release a drafter that is always wrong."""
INVALID, PROPOSAL = ErrorCode.MESSAGE_INVALID, ErrorCode.PROPOSAL_INVALID


def _trees(one: ScriptedDrafter) -> None:
    if Feature.TREES not in one.peer.features:
        raise Skipped("the leader does not support TREES")


# ---------------------------------------------------------------- accepted proposals


@leader_case(
    "drafts-at-the-bounds", "The lowest and highest token id, and one token below different parents, are accepted",
    "D-9", "D-4", "D-3",
)  # fmt: skip
async def at_the_bounds(t: LiveTestee) -> None:
    at = await stepping(t)  # A session that advances one verdict per `step`. `root` is its verified prefix.
    one = await at.drafter()
    one.need(6)  # Skip the case unless the leader grants credit for this many draft nodes.
    last = at.verified.model.v - 1
    await one.propose(at.root, (last, last, 0))
    if Feature.TREES in one.peer.features and one.seat.attach.width > 1:
        await one.propose(at.root, (4, 5, 5), (0, 0, 1))
    await at.close()


@leader_case("drafts-wider", "A draft node with more than `width` children is not an error", "D-15", needs=("TREES",))
async def wider(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    count = one.seat.attach.width + 1
    one.need(count + 1)
    await one.propose(at.root, tuple(range(4, 4 + count)), (0,) * count)
    await one.propose(at.root, (4 + count,))
    await at.close("D-15")


@leader_case("drafts-sure-and-wrong", "Scores do not decide: best on a wrong token, worst on the right", "D-5", "S-17")
async def sure_and_wrong(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    for _ in range(3):
        one.need(4)
        (right,) = at.verified.ahead(1)
        await one.propose(at.root, at.verified.other(at.root), score=0)
        await one.propose(at.root, (right,), score=255)
        await one.propose((*at.root, right), at.verified.other((*at.root, right)), score=0)
        await at.step()
    await at.close()


@leader_case(
    "drafts-all-numbered", "Stale, wrong, duplicate and orphaned nodes are numbered too, so later `ref`s match",
    "D-4", "D-7", "D-9",
)  # fmt: skip
async def all_numbered(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    await at.step()
    for _ in range(2):
        one.need(6)
        root, off = at.root, at.verified.other(at.root)
        await one.propose(root[:-1], root[-1:])
        await one.propose(root[:-1], at.verified.other(root[:-1]))
        await one.propose(root, off)
        await one.propose(root, off)
        await one.propose((*root, *off, 4), (5,))
        await one.propose(root, at.verified.ahead(3))
        await at.step(3)
    await at.close()


@leader_case("drafts-own-numbers", "`ref` to a shared draft node uses each drafter's own numbering", "D-7", "D-4")
async def own_numbers(t: LiveTestee) -> None:
    at = await stepping(t)
    one, other = await at.drafter(), await at.drafter()
    other.need(3)
    await one.propose(at.root, at.verified.ahead(2))
    await other.propose(at.root, at.verified.other(at.root))
    await other.propose(at.root, at.verified.ahead(2))
    await at.step(2)
    await at.close()


@leader_case(
    "drafts-all-told", "Every drafter gets ADVANCE, even a silent, slow or late one",
    "D-18", "D-7",
)  # fmt: skip
async def all_told(t: LiveTestee) -> None:
    at = await stepping(t)
    await at.drafter()
    slow = await at.drafter(answers=False)
    await at.step(2)
    if slow.seat.detached is None and slow.error is None:
        await slow.answer()
    await at.drafter()
    await at.step()
    reached = len(at.root)
    for _ in range(MAX_WAIT_ROUNDS):
        working = [each.seat for each in at.puppets if each.seat.credit and each.seat.detached is None]
        told = min((seat.session.position for seat in working), default=reached)
        if told >= reached:
            return
        await at.step()
    raise Failed("D-18", f"a drafter gets no ADVANCE for verified tokens in {MAX_WAIT_ROUNDS} rounds", reached, told)


# ---------------------------------------------------------------- credit


async def _fill(one: ScriptedDrafter, base: Prefix, first: Prefix) -> None:
    """Exhaust the credit with a chain below ``base`` that begins with ``first``."""
    if one.room > MAX_CREDIT_USED:
        raise Skipped(f"this case must fill the draft token allowance, but {one.greatest} tokens are too many")
    if one.room > 0:
        await one.propose(base, (*first, *(4,) * one.room)[: one.room])


@leader_case(
    "credit-in-full", "Each drafter may use the greatest credit announced, and reuse what ADVANCE frees", "D-6"
)
async def credit_in_full(t: LiveTestee) -> None:
    at = await stepping(t)
    one, other = await at.drafter(), await at.drafter()
    for _ in range(2):
        await _fill(one, at.root, at.verified.other(at.root))
        await _fill(other, at.root, at.verified.ahead(1))
        before = at.root
        await at.step()
        if one.seat.session.position > len(before):
            await one.propose(before, at.verified.other(before))  # it crossed the ADVANCE
    for each in (one, other):
        await _fill(each, at.root, (5,))
    await at.close("D-6")


@leader_case("credit-over-rounds", "One node over the credit is refused, counting earlier messages and rounds", "D-6")
async def credit_over_rounds(t: LiveTestee) -> None:
    """A leader need not count dropped nodes. If it does not refuse, `stats` of END shows whether it kept them all."""
    at = await stepping(t)
    one = await at.drafter()
    one.need(3)
    await one.propose(at.root, (*at.verified.ahead(1), 4, 5))
    await at.step()
    await _fill(one, at.root, (6,))
    await one.propose(at.root, (7,))
    try:
        stats = await at.books()
    except (Failed, Skipped):
        if one.error is None:
            raise
        await one.refused("D-6", ErrorCode.CREDIT_EXCEEDED)
        return
    if (kept := stats.waste[CAUSES.index("unverified")]) > one.greatest:
        said = "the leader keeps more draft tokens than it allowed the drafter to send"
        raise Failed("D-6", said, one.greatest, kept)


# ---------------------------------------------------------------- refused proposals

Act = Callable[[SteppedSession, ScriptedDrafter], Awaitable[None]]


def _refused(name: str, title: str, clause: str, act: Act, *codes: ErrorCode) -> None:
    async def check(t: LiveTestee) -> None:
        at = await stepping(t)
        one = await at.drafter()
        await at.step()
        one.need(4)
        await act(at, one)
        await one.refused(clause, *codes)
        await at.step()

    leader_case(f"drafts-{name}", title, clause, "E-3")(check)


def _bytes(key: int, feature: Feature, *values: int) -> Act:
    """Return an action that proposes two tokens, with the bytes ``values`` in field ``key``."""

    async def act(at: SteppedSession, one: ScriptedDrafter) -> None:
        if feature not in one.peer.features:
            raise Skipped(f"the leader does not support {feature.name}")
        message = Propose(position=len(at.root), base=at.verified.short, tokens=(4, 5))
        item = {**cbor.decode(encode_payload(message)), key: bytes(values)}
        await one.peer.frame(int(MessageType.PROPOSE), one.seat.channel, cbor.encode(item), "violates D-3")

    return act


async def _twins(at: SteppedSession, one: ScriptedDrafter) -> None:
    _trees(one)
    await one.propose(at.root, (4, 5, 5), (0, 1, 1))


async def _outside_later(at: SteppedSession, one: ScriptedDrafter) -> None:
    await one.propose(at.root, (4, at.verified.model.v, 5))


async def _outside_behind(at: SteppedSession, one: ScriptedDrafter) -> None:
    await one.propose(at.root[:-1], (at.verified.model.v,))


async def _advances(at: SteppedSession, one: ScriptedDrafter) -> None:
    await one.say(Advance(position=len(at.root), ref=0, tokens=()), wild=True)


def _flood(make: Callable[[SteppedSession], tuple[Prefix, Prefix]]) -> Act:
    async def act(at: SteppedSession, one: ScriptedDrafter) -> None:
        frame = encode_message(one.seat.channel, one.proposal(*make(at)))
        await one.peer.raw(frame * FLOOD, f"{FLOOD} PROPOSE messages without a new node")

    return act


FLOODED, EXCEEDED = ErrorCode.FLOODED, ErrorCode.CREDIT_EXCEEDED
_refused("parents-short", "Fewer parents than tokens are refused", "D-3", _bytes(4, Feature.TREES, 0), INVALID)
_refused("own-parent", "A node that is its own parent is refused", "D-3", _bytes(4, Feature.TREES, 0, 2), INVALID)
_refused("scores-long", "More scores than tokens are refused", "D-3", _bytes(5, Feature.SCORES, 4, 4, 4), INVALID)
_refused("twins-below", "Two siblings with the same token in one PROPOSE are refused", "D-3", _twins, PROPOSAL)
_refused("outside-later", "A token outside the vocabulary is refused after valid ones", "D-4", _outside_later, PROPOSAL)
_refused("outside-behind", "A token outside the vocabulary is refused below an old base", "D-4", _outside_behind,
         PROPOSAL)  # fmt: skip
_refused("advance", "ADVANCE from a drafter is refused", "D-1", _advances, ErrorCode.MESSAGE_UNEXPECTED)
_refused("stale-flood", "A flood of stale proposals is refused, although they use no credit", "D-19",
         _flood(lambda at: (at.root[:-1], at.root[-1:])), FLOODED)  # fmt: skip
_refused("duplicate-flood", "A flood of identical proposals is refused", "D-19",
         _flood(lambda at: (at.root, (4,))), FLOODED, EXCEEDED)  # fmt: skip
_refused("orphan-flood", "A flood of proposals below an unknown base is refused", "D-19",
         _flood(lambda at: ((*at.root, 4), (5,))), FLOODED, EXCEEDED)  # fmt: skip


# ---------------------------------------------------------------- drafters that must not be attached again


async def _stay_out(at: SteppedSession) -> None:
    """Check that no drafter is attached twice. Connecting a new one makes the leader reconsider all of them."""
    await at.drafter()
    await at.step()
    for each in at.puppets:
        if sum(isinstance(arrival.message, Attach) for arrival in each.peer.arrivals) > 1:
            raise Failed("D-13", f"{each.peer.name} left or was removed, but gets ATTACH again on the same link")


@leader_case(
    "drafters-stay-out", "Drafters that failed, were refused or left before ATTACHED are not attached again",
    "D-13", "D-1",
)  # fmt: skip
async def stay_out(t: LiveTestee) -> None:
    at = await stepping(t)
    failed, wrong, early = await at.drafter(), await at.drafter(), await at.drafter(answers=False)
    await failed.leave(Error(code=int(ErrorCode.COMPUTE_FAILED), clause="D-8", text="failure simulated by the suite"))
    await wrong.propose(at.root, (at.verified.model.v,))
    await wrong.refused("D-4", PROPOSAL)
    await early.leave(Detach(reason=int(DetachReason.LEAVING)))
    await _stay_out(at)


@leader_case("drafter-released-stays-out", "A drafter that was released is not attached again", "D-13")
async def released_stays_out(t: LiveTestee) -> None:
    at = await stepping(t)
    one = await at.drafter()
    for _ in range(MAX_WAIT_ROUNDS):
        if one.seat.detached is not None:
            return await _stay_out(at)
        if one.seat.credit > one.seat.outstanding:
            await one.propose(at.root, at.verified.other(at.root))
        await at.step()
    raise Skipped(f"this case needs the leader to drop an always-wrong drafter; it did not in {MAX_WAIT_ROUNDS} rounds")
