"""Section 12 at a leader: drafters that keep the rules join, propose and leave, and never change the stream."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import trio

from conformance.live._kit.client import Stream, open_stream, run_stream, solo_session
from conformance.live._kit.drafter import ENDED, DraftSession, MockDrafter, Style, honest, lying, mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.mock import same_contract
from conformance.live._kit.peer import Peer
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import flip_last_bit
from conformance.live._kit.solo import WATCH_S, forbid_sessions, run_until_paused
from conformance.live._kit.verifier import MockVerifier, delayed_by, mock_verifier
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DetachReason, ErrorCode, Role
from dsdproto.wire.messages import Attach, Attached, Block, Close, Detach, Error, Propose


async def _with_drafters(t: LiveHarness, *styles: Style, max_tokens: int = 40, **options: Any) -> list[MockDrafter]:
    """A session with one drafter of each style, from OPEN to END; everybody is let go at its end."""
    model = t.own_model()
    verifier = await mock_verifier(t, model, twist=delayed_by(0.02))
    drafters = [await mock_drafter(t, model.drafter(60_000, n), style) for n, style in enumerate(styles, 1)]
    await run_stream(t, solo_session(t, max_tokens=max_tokens), origins=True, **options)
    await verifier.until(lambda: bool(verifier.released), "L-13", "no RELEASE after the end of the session")
    return drafters


@live_case("leader/drafter-honest", "An honest drafter: its tokens are verified and become part of the stream", "S-17",
           "D-7", "D-18", "TRIE-8", "S-18", "L-13")  # fmt: skip
async def drafter_honest(t: LiveHarness) -> None:
    (drafter,) = await _with_drafters(t, honest)
    seat = drafter.seats[0]
    await drafter.until(lambda: seat.detached is not None, "L-13", "no DETACH after the end of the session")
    t.trial.expect("L-13", "DETACH does not give the session's end as its reason", ENDED, seat.detached)
    if not seat.nodes:
        t.trial.note("no draft came in time to be verified")


@live_case("leader/drafter-lying", "A drafter that never matches the target does not change the stream", "S-17",
           "TRIE-8", "D-5")  # fmt: skip
async def drafter_lying(t: LiveHarness) -> None:
    await _with_drafters(t, lying)


@live_case("leader/drafters-mixed", "Honest, lying and silent drafters together", "S-17", "TRIE-1", "TRIE-9", "TRIE-12",
           "S-19")  # fmt: skip
async def drafters_mixed(t: LiveHarness) -> None:
    await _with_drafters(t, honest, lying, silent, honest, max_tokens=60)


@live_case("leader/drafter-equivocating",
           "A drafter that contradicts itself below one prefix does not change the stream", "S-17", "D-9",
           "TRIE-9")  # fmt: skip
async def drafter_equivocating(t: LiveHarness) -> None:
    async def style(hand: MockDrafter, seat: DraftSession) -> None:
        session = seat.session
        if seat.credit - seat.outstanding < 6:
            return
        await seat.propose((*session.other(session.tokens), 6, 7))
        await seat.propose(session.ahead(3))

    await _with_drafters(t, style)


@live_case("leader/drafter-slow", "Stale and wrong nodes from a lagging drafter are not errors", "S-17", "D-9",
           "TRIE-3", "L-6")  # fmt: skip
async def drafter_slow(t: LiveHarness) -> None:
    async def style(hand: MockDrafter, seat: DraftSession) -> None:
        session = seat.session
        base, draft = session.tokens, session.ahead(3)
        await trio.sleep(0.05)
        if seat.credit - seat.outstanding >= 3:
            await seat.propose(draft, base=base)

    drafters = await _with_drafters(t, style, max_tokens=30)
    t.trial.expect("D-9", "proposals that came late were answered with ERROR", [], drafters[0].errors)


@live_case("leader/drafter-odd-but-legal", "Stale, wrong, orphaned, duplicate and unnameable bases are never an error",
           "D-9", "TRIE-2", "TRIE-3", "TRIE-4", "S-19")  # fmt: skip
async def drafter_odd(t: LiveHarness) -> None:
    t.trial.referee.mocks.allow("D-10")  # A leader must tolerate any base (clause D-9).

    async def style(hand: MockDrafter, seat: DraftSession) -> None:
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
async def drafter_trees(t: LiveHarness) -> None:
    async def style(hand: MockDrafter, seat: DraftSession) -> None:
        session = seat.session
        if seat.credit - seat.outstanding < 6 or seat.attach.width < 2:
            await honest(hand, seat)
            return
        a, b = session.ahead(2)
        x = session.other(session.tokens)[0]
        await seat.propose((a, x, b, 9), (0, 0, 1, 2))

    await _with_drafters(t, style, style)


@live_case("leader/drafter-dies", "A drafter that dies mid-stream costs only its drafts", "L-7", "S-17", "L-6", "K-4")
async def drafter_dies(t: LiveHarness) -> None:
    async def style(hand: MockDrafter, seat: DraftSession) -> None:
        await honest(hand, seat)
        if seat.session.position > len(seat.session.prompt) + 6:
            await hand.peer.hang_up()

    await _with_drafters(t, style)


@live_case("leader/drafter-refuses", "A drafter that refuses ATTACH is not asked again", "L-7", "D-13", "S-17")
async def drafter_refuses(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.02))
    refusal = Error(code=int(ErrorCode.OVERLOADED), clause="D-2", text="no room, says the suite")
    drafter = await mock_drafter(t, model.drafter(), refuse=refusal)
    await run_stream(t, solo_session(t, max_tokens=16))
    t.trial.expect("D-13", "the leader repeats ATTACH to a drafter that refused it", 1, len(drafter.seats))


@live_case("leader/drafter-leaves", "A drafter that detached is not attached to the session again over the same link",
           "D-13", "S-17")  # fmt: skip
async def drafter_leaves(t: LiveHarness) -> None:
    from dsdproto.wire.messages import Detach

    async def style(hand: MockDrafter, seat: DraftSession) -> None:
        if seat.detached is None and seat.session.committed:
            seat.detached = int(DetachReason.LEAVING)
            await seat.peer.send(Detach(reason=int(DetachReason.LEAVING)), seat.channel)
        elif seat.detached is None:
            await honest(hand, seat)

    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.05))
    drafter = await mock_drafter(t, model.drafter(), style)
    stream = await open_stream(t, solo_session(t, max_tokens=30))
    await stream.start()
    for _ in range(3):
        await stream.step()
    await mock_drafter(t, model.drafter(60_000, 2))  # a leader that looks for drafters now finds both
    await stream.finish()
    t.trial.expect("D-13", "a drafter that left the session is wrongly reattached", 1, len(drafter.seats))


@live_case("leader/drafter-of-another-vocabulary", "Drafters of another vocabulary are not attached", "S-3", "ROLE-1")
async def drafter_of_another_vocabulary(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.01))
    other = replace(model, v=t.site.vocabulary())
    drafter = await mock_drafter(t, other.drafter())
    await run_stream(t, solo_session(t))
    t.trial.expect("S-3", "the leader attached a drafter whose vocabulary does not match", 0, len(drafter.seats))


@live_case("leader/drafters-at-most", "Never more drafters than the client allowed; with 0, none", "ROLE-1", "L-12")
async def drafters_at_most(t: LiveHarness) -> None:
    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.02))
    drafters = [await mock_drafter(t, model.drafter(60_000, n)) for n in (1, 2, 3)]
    for allowed in (0, 1, 2):
        before = [len(drafter.seats) for drafter in drafters]
        await run_stream(t, solo_session(t, max_tokens=16), max_drafters=allowed)
        used = sum(len(drafter.seats) > count for drafter, count in zip(drafters, before))
        if used > allowed:
            raise Failed("ROLE-1", "more drafters than the client allowed got the prompt", allowed, used)


@live_case("leader/drafter-comes-late", "A drafter that connects in the middle of a stream is attached", "L-12")
async def drafter_comes_late(t: LiveHarness) -> None:
    model = t.own_model()
    hand = await mock_verifier(t, model, twist=delayed_by(0.05))
    stream = await open_stream(t, solo_session(t, max_tokens=40))
    await stream.start()
    await stream.step()
    known = len(stream.session.committed)
    drafter = await mock_drafter(t, model.drafter())
    await stream.finish()
    if not drafter.seats:
        raise Failed("L-12", "a drafter that came in the middle of the stream was not attached", "ATTACH", "nothing")
    given = len(drafter.seats[0].attach.committed)
    if given < known:
        said = "ATTACH lacks tokens that were verified, and delivered, before the drafter came"
        raise Failed("L-12", said, f"`committed` of {known} tokens or more", given)
    assert hand.requests


# ---------------------------------------------------------------- drafters that join and leave

LEAVING = Detach(reason=int(DetachReason.LEAVING))
MAX_DRAFTER_NUMBER = 255
"""Maximum number of drafters that can get an id in one session (clause S-18)."""
MAX_ROUNDS = 40
"""Rounds within which a drafter that is always right is expected to contribute a token."""


@live_case("leader/drafters-nearly-fit", "Vocabulary size and full digest must match, also for late drafters", "S-3")
async def vocabulary_must_match(t: LiveHarness) -> None:
    model = t.own_model()
    offer = model.drafter().offer()

    async def connect_mismatched_drafters() -> None:
        for each in (
            replace(offer, vocabulary_size=model.v + 1),  # `v` is the vocabulary size.
            replace(offer, vocabulary_digest=flip_last_bit(model.digest)),
        ):
            peer = await t.connect(Role.DRAFTER, models=(each,))
            forbid_sessions(t, peer, "S-3", "it has another vocabulary")
            await peer.alive("H-2")

    await connect_mismatched_drafters()
    verifier, stream = await run_until_paused(t, solo_session(t, max_tokens=4), verdicts=1)
    await connect_mismatched_drafters()
    verifier.allow()
    await stream.finish()


@live_case("leader/drafters-at-most-later", "`max_drafters` holds when drafters join late or leave", "ROLE-1", "S-12")
async def max_drafters_with_late_joins(t: LiveHarness) -> None:
    """With a limit of one, three drafters join a paused session. Then the attached one leaves, and a fourth joins."""
    model = t.own_model()
    verifier = await mock_verifier(t, model, allowed=1)
    stream = await open_stream(t, solo_session(t, profile=model.profile, max_tokens=4), max_drafters=1)
    await stream.start()
    await verifier.wait_for_verify(2)
    drafters: list[MockDrafter] = []

    async def attached_drafters() -> list[MockDrafter]:
        """Return the attached drafters. A PING on each link first flushes any DETACH that preceded a later ATTACH."""
        await trio.sleep(WATCH_S)
        found = [each for each in drafters if each.peer.channels.open and not each.peer.ended]
        for each in found:
            await each.peer.alive("H-2")
        found = [each for each in found if each.peer.channels.open]
        if len(found) > 1:
            raise Failed("ROLE-1", "more drafters are attached than the client allowed", 1, len(found))
        return found

    # Each draft model is distinct, and agrees with the target with probability 60,000 / 65,536.
    for number in (1, 2, 3):
        drafters.append(await mock_drafter(t, model.drafter(60_000, number), silent))
    for each in await attached_drafters():
        # Check that the first ATTACH carried the client's request, then leave the session.
        same_contract(each.seats[0].attach, stream.session)
        await each.peer.send(LEAVING, each.seats[-1].channel)
    drafters.append(await mock_drafter(t, model.drafter(60_000, 4), silent))
    await attached_drafters()
    verifier.allow()
    await stream.finish()


@live_case("leader/drafters-keep-silent", "The leader never waits for a drafter's ATTACHED or PROPOSE", "L-6")
async def drafters_keep_silent(t: LiveHarness) -> None:
    """The session completes although one drafter ignores ATTACH, one never proposes, and one stops proposing."""

    async def propose_once(drafter: MockDrafter, drafts: DraftSession) -> None:
        if not drafts.nodes and drafts.credit:
            await drafts.propose(drafts.session.ahead(2)[: drafts.credit])

    model = t.own_model()
    await mock_verifier(t, model, twist=delayed_by(0.01))
    await (await t.connect(Role.DRAFTER, models=(model.drafter().offer(),), name="mute")).alive("H-2")
    await mock_drafter(t, model.drafter(60_000, 2), silent)
    await mock_drafter(t, model.drafter(60_000, 3), propose_once)
    await run_stream(t, solo_session(t, max_tokens=6))


@live_case("leader/origins-alone", "Every BLOCK has `origins`, even without drafters", "S-18", needs=("ORIGINS",))
async def origins_without_drafters(t: LiveHarness) -> None:
    """A client that asks which drafter proposed each token gets that field even if all come from the target."""
    await mock_verifier(t, t.own_model())
    for allowed in (0, 8):
        await run_stream(t, solo_session(t, max_tokens=3), origins=True, max_drafters=allowed)


async def _run_until_accepted(stream: Stream, verifier: MockVerifier, drafter: MockDrafter) -> None:
    """Run rounds until a token comes from this drafter. The harness checks the id that it is attributed to."""
    for _ in range(MAX_ROUNDS):
        await drafter.peer.alive("H-2")
        verifier.step()
        block = await stream.step()
        if not isinstance(block, Block):
            break
        if drafter.peer.identity.node_id in [stream.known.get(number) for number in block.origins or b""]:
            return
    reason = f"this case needs an accepted draft, but no token from {drafter.peer.name} entered the stream"
    raise drafter.peer.trial.not_staged(reason)


@live_case(
    "leader/drafters-in-turn", "A drafter keeps its number, and none gets the number of one that left", "S-18",
    needs=("ORIGINS",),
)  # fmt: skip
async def drafters_in_turn(t: LiveHarness) -> None:
    """Drafters propose in turn. The first sends DETACH while the second is attached; the second drops its link."""
    model = t.own_model()
    verifier = await mock_verifier(t, model, allowed=0)
    stream = await open_stream(t, solo_session(t, max_tokens=1000), origins=True)
    await stream.start()

    async def add_drafter(number: int) -> MockDrafter:
        drafter = await mock_drafter(t, model.drafter(65_535, number))
        await _run_until_accepted(stream, verifier, drafter)
        drafter.style = silent
        return drafter

    first, second = await add_drafter(1), await add_drafter(2)
    await first.peer.send(LEAVING, first.seats[0].channel)
    await first.peer.alive("H-2")
    await add_drafter(3)
    await second.peer.hang_up()
    await add_drafter(4)
    await stream.peer.send(Close(), stream.channel)
    await stream.finish()


async def _poll_attach(peer: Peer) -> int | None:
    """Return the channel of an ATTACH that arrives shortly, or None."""
    await peer.alive("H-2")
    with trio.move_on_after(WATCH_S):
        opened = await peer.next_opening(Attach)
        return None if opened is None else opened[0]
    return None


@live_case(
    "leader/drafters-without-number", "After 255 drafters are numbered in a session, no other is attached", "S-18",
    needs=("ORIGINS",), since="draft-2", timeout=180.0, waits=10.0,
)  # fmt: skip
async def drafters_without_number(t: LiveHarness) -> None:
    """Each drafter joins while a VERDICT is withheld, proposes that round's tokens plus one, and leaves afterward."""
    model = t.own_model()
    verifier = await mock_verifier(t, model, allowed=0)
    stream = await open_stream(t, solo_session(t, temperature=0, max_tokens=1000), origins=True)
    await stream.start()
    await verifier.wait_for_verify(1)
    session, drafter, previous_peer = stream.session, model.drafter(), None
    for count in range(1, MAX_DRAFTER_NUMBER + 2):
        peer = await t.connect(Role.DRAFTER, models=(drafter.offer(),))
        if (channel := await _poll_attach(peer)) is None:
            break
        if len(stream.known) == MAX_DRAFTER_NUMBER:
            raise Failed("S-18", "the leader attaches a drafter although no drafter id is free", "nothing", "ATTACH")
        await peer.send(Attached(model=drafter.name), channel)
        tokens = session.ahead(len(verifier.requests[-1].tokens) + 2)
        await peer.send(Propose(position=session.position, base=session.short, tokens=tokens), channel)
        await peer.alive("H-2")
        verifier.step(2 if count == MAX_DRAFTER_NUMBER else 1)
        await verifier.wait_for_verify(int(verifier.allowed) + 1)
        while session.position < verifier.requests[-1].position:
            await stream.step()
        if previous_peer is not None:
            await previous_peer.hang_up()
        previous_peer = peer
    else:
        raise Skipped(f"this case must use up all drafter ids, but the leader assigned only {len(stream.known)}")
    await stream.peer.send(Close(), stream.channel)
    await stream.finish()
