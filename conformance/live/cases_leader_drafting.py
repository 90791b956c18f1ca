"""Drafters of every kind that keep the rules: a leader uses what fits, and the stream is the target's alone."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import trio

from conformance.live import hands
from conformance.live._session_helpers import live_case
from conformance.live.hands import ENDED, DrafterHand, DraftSession, VerifierHand
from conformance.live.hands import delayed_by as pace
from conformance.live.sessions import Session
from conformance.live.streams import open_stream
from conformance.live.streams import run_stream as whole
from conformance.live.streams import solo_session as solo
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed
from dsdproto.registry import DetachReason, ErrorCode
from dsdproto.wire.messages import Error, Verdict, Verify


async def _with_drafters(
    t: LiveTestee, *styles: hands.Style, max_tokens: int = 40, **options: Any
) -> list[DrafterHand]:
    """A session with one drafter of each style, from OPEN to END; everybody is let go at its end."""
    model = t.own_model()
    verifier = await hands.verifier(t, model, twist=pace(0.02))
    drafters = [await hands.drafter(t, model.drafter(60_000, n), style) for n, style in enumerate(styles, 1)]
    await whole(t, solo(t, max_tokens=max_tokens), origins=True, **options)
    await verifier.until(lambda: bool(verifier.released), "L-13", "no RELEASE after the end of the session")
    return drafters


@live_case("leader/drafter-honest", "An honest drafter: its tokens are verified and become part of the stream", "S-17",
           "D-7", "D-18", "TRIE-8", "S-18", "L-13")  # fmt: skip
async def drafter_honest(t: LiveTestee) -> None:
    (drafter,) = await _with_drafters(t, hands.honest)
    seat = drafter.seats[0]
    await drafter.until(lambda: seat.detached is not None, "L-13", "no DETACH after the end of the session")
    t.trial.expect("L-13", "DETACH does not give the session's end as its reason", ENDED, seat.detached)
    if not seat.nodes:
        t.trial.note("no draft came in time to be verified")


@live_case("leader/drafter-lying", "A drafter that never matches the target does not change the stream", "S-17",
           "TRIE-8", "D-5")  # fmt: skip
async def drafter_lying(t: LiveTestee) -> None:
    await _with_drafters(t, hands.lying)


@live_case("leader/drafters-mixed", "Honest, lying and silent drafters together", "S-17", "TRIE-1", "TRIE-9", "TRIE-12",
           "S-19")  # fmt: skip
async def drafters_mixed(t: LiveTestee) -> None:
    await _with_drafters(t, hands.honest, hands.lying, hands.silent, hands.honest, max_tokens=60)


@live_case("leader/drafter-equivocating",
           "A drafter that contradicts itself below one prefix does not change the stream", "S-17", "D-9",
           "TRIE-9")  # fmt: skip
async def drafter_equivocating(t: LiveTestee) -> None:
    async def style(hand: DrafterHand, seat: DraftSession) -> None:
        session = seat.session
        if seat.credit - seat.outstanding < 6:
            return
        await seat.propose((*session.other(session.tokens), 6, 7))
        await seat.propose(session.ahead(3))

    await _with_drafters(t, style)


@live_case("leader/drafter-slow", "Stale and wrong nodes from a lagging drafter are not errors", "S-17", "D-9",
           "TRIE-3", "L-6")  # fmt: skip
async def drafter_slow(t: LiveTestee) -> None:
    async def style(hand: DrafterHand, seat: DraftSession) -> None:
        session = seat.session
        base, draft = session.tokens, session.ahead(3)
        await trio.sleep(0.05)
        if seat.credit - seat.outstanding >= 3:
            await seat.propose(draft, base=base)

    drafters = await _with_drafters(t, style, max_tokens=30)
    t.trial.expect("D-9", "proposals that came late were answered with ERROR", [], drafters[0].errors)


@live_case("leader/drafter-odd-but-legal", "Stale, wrong, orphaned, duplicate and unnameable bases are never an error",
           "D-9", "TRIE-2", "TRIE-3", "TRIE-4", "S-19")  # fmt: skip
async def drafter_odd(t: LiveTestee) -> None:
    t.trial.referee.mocks.allow("D-10")  # A leader must tolerate any base (clause D-9).
    async def style(hand: DrafterHand, seat: DraftSession) -> None:
        session = seat.session
        if seat.credit - seat.outstanding < 12:
            return
        ahead = session.ahead(2)
        await seat.propose(ahead)  # right
        await seat.propose(ahead)  # duplicates
        await seat.propose((4, 5), base=session.prompt)  # at or before the root
        await seat.propose((6,), base=(*session.tokens, *ahead, 9, 9))  # nobody knows it
        await seat.propose((7,), base=session.tokens[:1])  # within the prompt

    drafters = await _with_drafters(t, style, max_tokens=30)
    t.trial.expect("D-9", "legal proposals were answered with ERROR", [], drafters[0].errors)


@live_case("leader/drafter-trees", "Trees from several drafters that share nodes", "TRIE-1", "TRIE-12", "S-18", "S-17")
async def drafter_trees(t: LiveTestee) -> None:
    async def style(hand: DrafterHand, seat: DraftSession) -> None:
        session = seat.session
        if seat.credit - seat.outstanding < 6 or seat.attach.width < 2:
            await hands.honest(hand, seat)
            return
        a, b = session.ahead(2)
        x = session.other(session.tokens)[0]
        await seat.propose((a, x, b, 9), (0, 0, 1, 2))

    await _with_drafters(t, style, style)


@live_case("leader/origin", "If two drafters propose the same tokens, the first one is their origin", "TRIE-12", "S-18",
           needs=("ORIGINS",))  # fmt: skip
async def origin(t: LiveTestee) -> None:
    """The verifier answers when both have proposed."""
    first, both = trio.Event(), trio.Event()

    async def leads(hand: DrafterHand, seat: DraftSession) -> None:
        if not first.is_set():
            await seat.propose(seat.session.ahead(6))
            await hand.peer.alive("H-2")
            first.set()

    async def follows(hand: DrafterHand, seat: DraftSession) -> None:
        if not both.is_set():
            await first.wait()
            await seat.propose(seat.session.ahead(6))
            await hand.peer.alive("H-2")
            both.set()

    async def hold(hand: VerifierHand, channel: int, session: Session, request: Verify, right: Verdict) -> Verdict:
        with trio.move_on_after(t.trial.seconds(2.0)):
            await both.wait()
        return right

    model = t.own_model()
    await hands.verifier(t, model, twist=hold)
    leader = await hands.drafter(t, model.drafter(60_000, 1), leads)
    follower = await hands.drafter(t, model.drafter(60_000, 2), follows)
    stream = await whole(t, solo(t, max_tokens=12), origins=True)
    named = {stream.known[number] for block in stream.blocks for number in block.origins or b"" if number}
    if not (both.is_set() and named):
        raise t.trial.not_staged("this case needs a verified draft that two drafters both proposed, and none occurred")
    if follower.peer.identity.node_id in named:
        said = "the leader's `origins` attributes a token to a drafter that was not the first to propose it"
        raise Failed("TRIE-12", said, leader.peer.identity.node_id, follower.peer.identity.node_id)


@live_case("leader/drafter-dies", "A drafter that dies mid-stream costs only its drafts", "L-7", "S-17", "L-6", "K-4")
async def drafter_dies(t: LiveTestee) -> None:
    async def style(hand: DrafterHand, seat: DraftSession) -> None:
        await hands.honest(hand, seat)
        if seat.session.position > len(seat.session.prompt) + 6:
            await hand.peer.hang_up()

    await _with_drafters(t, style)


@live_case("leader/drafter-refuses", "A drafter that refuses ATTACH is not asked again", "L-7", "D-13", "S-17")
async def drafter_refuses(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.02))
    refusal = Error(code=int(ErrorCode.OVERLOADED), clause="D-2", text="no room, says the suite")
    drafter = await hands.drafter(t, model.drafter(), refuse=refusal)
    await whole(t, solo(t, max_tokens=16))
    t.trial.expect("D-13", "the leader repeats ATTACH to a drafter that refused it", 1, len(drafter.seats))


@live_case("leader/drafter-leaves", "A drafter that detached is not attached to the session again over the same link",
           "D-13", "S-17")  # fmt: skip
async def drafter_leaves(t: LiveTestee) -> None:
    from dsdproto.wire.messages import Detach

    async def style(hand: DrafterHand, seat: DraftSession) -> None:
        if seat.detached is None and seat.session.committed:
            seat.detached = int(DetachReason.LEAVING)
            await seat.peer.send(Detach(reason=int(DetachReason.LEAVING)), seat.channel)
        elif seat.detached is None:
            await hands.honest(hand, seat)

    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.05))
    drafter = await hands.drafter(t, model.drafter(), style)
    stream = await open_stream(t, solo(t, max_tokens=30))
    await stream.start()
    for _ in range(3):
        await stream.step()
    await hands.drafter(t, model.drafter(60_000, 2))  # a leader that looks for drafters now finds both
    await stream.finish()
    t.trial.expect("D-13", "a drafter that left the session is wrongly reattached", 1, len(drafter.seats))


@live_case("leader/drafter-of-another-vocabulary", "Drafters of another vocabulary are not attached", "S-3", "ROLE-1")
async def drafter_of_another_vocabulary(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.01))
    other = replace(model, v=t.site.vocabulary())
    drafter = await hands.drafter(t, other.drafter())
    await whole(t, solo(t))
    t.trial.expect("S-3", "the leader attached a drafter whose vocabulary does not match", 0, len(drafter.seats))


@live_case("leader/drafters-at-most", "Never more drafters than the client allowed; with 0, none", "ROLE-1", "L-12")
async def drafters_at_most(t: LiveTestee) -> None:
    model = t.own_model()
    await hands.verifier(t, model, twist=pace(0.02))
    drafters = [await hands.drafter(t, model.drafter(60_000, n)) for n in (1, 2, 3)]
    for allowed in (0, 1, 2):
        before = [len(drafter.seats) for drafter in drafters]
        await whole(t, solo(t, max_tokens=16), max_drafters=allowed)
        used = sum(len(drafter.seats) > count for drafter, count in zip(drafters, before))
        if used > allowed:
            raise Failed("ROLE-1", "more drafters than the client allowed got the prompt", allowed, used)


@live_case("leader/drafter-comes-late", "A drafter that connects in the middle of a stream is attached", "L-12")
async def drafter_comes_late(t: LiveTestee) -> None:
    model = t.own_model()
    hand = await hands.verifier(t, model, twist=pace(0.05))
    stream = await open_stream(t, solo(t, max_tokens=40))
    await stream.start()
    await stream.step()
    known = len(stream.session.committed)
    drafter = await hands.drafter(t, model.drafter())
    await stream.finish()
    if not drafter.seats:
        raise Failed("L-12", "a drafter that came in the middle of the stream was not attached", "ATTACH", "nothing")
    given = len(drafter.seats[0].attach.committed)
    if given < known:
        said = "ATTACH lacks tokens that were verified, and delivered, before the drafter came"
        raise Failed("L-12", said, f"`committed` of {known} tokens or more", given)
    assert hand.requests
