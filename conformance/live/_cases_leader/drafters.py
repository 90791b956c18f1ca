"""Leader cases in which drafters join and leave: their limit, their ids, and that none blocks a session.

Most cases withhold the mock verifier's verdicts, to keep the session open while the drafters change.
"""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.live import hands as mocks
from conformance.live._session_helpers import WATCH_S, flip_last_bit, forbid_sessions, live_case, run_until_paused
from conformance.live.hands import DrafterHand as MockDrafter
from conformance.live.hands import DraftSession, delayed_by
from conformance.live.peer import Peer
from conformance.live.streams import Stream, open_stream, run_stream, solo_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed, Skipped
from dsdproto.registry import DetachReason, Role
from dsdproto.wire.messages import Attach, Attached, Block, Close, Detach, Propose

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
    verifier = await mocks.verifier(t, model, allowed=1)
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
        drafters.append(await mocks.drafter(t, model.drafter(60_000, number), mocks.silent))
    for each in await attached_drafters():
        # Check that the first ATTACH carried the client's request, then leave the session.
        mocks.same_contract(each.seats[0].attach, stream.session)
        await each.peer.send(LEAVING, each.seats[-1].channel)
    drafters.append(await mocks.drafter(t, model.drafter(60_000, 4), mocks.silent))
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
    await mocks.verifier(t, model, twist=delayed_by(0.01))
    await (await t.connect(Role.DRAFTER, models=(model.drafter().offer(),), name="mute")).alive("H-2")
    await mocks.drafter(t, model.drafter(60_000, 2), mocks.silent)
    await mocks.drafter(t, model.drafter(60_000, 3), propose_once)
    await run_stream(t, solo_session(t, max_tokens=6))


@live_case("leader/origins-alone", "Every BLOCK has `origins`, even without drafters", "S-18", needs=("ORIGINS",))
async def origins_without_drafters(t: LiveHarness) -> None:
    """A client that asks which drafter proposed each token gets that field even if all come from the target."""
    await mocks.verifier(t, t.own_model())
    for allowed in (0, 8):
        await run_stream(t, solo_session(t, max_tokens=3), origins=True, max_drafters=allowed)


async def _run_until_accepted(stream: Stream, verifier: mocks.VerifierHand, drafter: MockDrafter) -> None:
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
    verifier = await mocks.verifier(t, model, allowed=0)
    stream = await open_stream(t, solo_session(t, max_tokens=1000), origins=True)
    await stream.start()

    async def add_drafter(number: int) -> MockDrafter:
        drafter = await mocks.drafter(t, model.drafter(65_535, number))
        await _run_until_accepted(stream, verifier, drafter)
        drafter.style = mocks.silent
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
    verifier = await mocks.verifier(t, model, allowed=0)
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
