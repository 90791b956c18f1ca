"""Sections 16.7 and 16.8: a leader of the `quorum` profile. The suite is client, verifier and the other voters."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from conformance.live import hands
from conformance.live._session_helpers import live_case
from conformance.live.hands import delayed_by as pace
from conformance.live.members import MemberHand, member
from conformance.live.peer import described
from conformance.live.streams import Stream, open_stream, quorum_session
from conformance.live.testee import LiveTestee
from conformance.verdict import Failed, Inconclusive
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Block, Close, Enlist, Enlisted, Error, Prepare, Vote

VOTING: dict[str, Any] = {"timeout": 180.0, "serial": "voters"}
"""These cases wait for each other: who votes cannot be kept apart."""


PAUSE = 0.6
"""Seconds without a VERIFY that are no round, but a leader that waits."""
MOST_AHEAD = 64
"""Blocks without a vote, four times what clause Q-36 has by default."""


@asynccontextmanager
async def group_of(t: LiveTestee, *members: dict[str, Any]) -> AsyncIterator[list[MemberHand]]:
    """The other voters, while no other case has any. They leave at the end, so that they are in nobody else's group."""
    await t.need_role(Role.VOTER)
    async with t.alone("voters"):
        hands_ = [await member(t, t.own_model(), **options) for options in members]
        try:
            yield hands_
        finally:
            with trio.CancelScope(shield=True), trio.move_on_after(2.0):
                for hand in hands_:
                    await hand.peer.leave()


def check_group(t: LiveTestee, stream: Stream, members: list[MemberHand]) -> None:
    """OPENED names an odd group, the leader first (clause Q-1)."""
    assert stream.opened is not None and stream.opened.group is not None
    ids = [stream.opened.group[i : i + 32] for i in range(0, len(stream.opened.group), 32)]
    if len(ids) % 2 == 0 or len(set(ids)) != len(ids):
        raise Failed("Q-1", "`group` is not an odd number of unique ids", "odd, different", [i.hex()[:8] for i in ids])
    t.trial.expect("Q-1", "the leader is not the first of the group", stream.peer.peer_id, ids[0])
    t.trial.expect("Q-2", "a new session does not begin in election term (view) 0", 0, stream.opened.view)
    connected = {hand.peer.identity.node_id for hand in members}
    strangers = [i.hex() for i in ids[1:] if i not in connected]
    t.trial.expect("Q-1", "the group has members that are not connected", [], strangers)


@live_case("leader/quorum", "A session of the quorum profile: promised, voted for, committed, delivered, ended", "Q-1",
           "Q-2", "Q-30", "Q-33", "Q-37", "Q-39", "S-17", **VOTING)  # fmt: skip
async def quorum(t: LiveTestee) -> None:
    async with group_of(t, {}, {}) as members:
        await hands.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=10))
        await stream.start()
        check_group(t, stream, members)
        await stream.finish()
        for hand in members:
            await hand.until(lambda h=hand: h.dismissed is not None, "L-13", "no DISMISS after the end of the session")
        told = [hand for hand in members if hand.dismissed == DismissReason.SESSION_ENDED]
        if not told:
            # One of them voted for the end, or there would be none; the leader may not have heard the other one.
            raise Failed("Q-37", "no voter gets DISMISS with SESSION_ENDED", 0, [h.dismissed for h in members])
        for hand in told:
            if hand.log != stream.session.tokens or not hand.commits:
                raise Failed(
                    "Q-37", "DISMISS arrives before the final block's COMMIT", len(stream.session.tokens), hand.log
                )
        for hand in members:
            hands.same_contract(hand.enlists[0], stream.session)  # type: ignore[arg-type]
            t.trial.expect("Q-10", "the first ENLIST is not for election term (view) 0", 0, hand.enlists[0].view)


@live_case("leader/quorum-end-without-vote",
           "A voter that did not vote for the end gets DISMISS with RESIGNED, not SESSION_ENDED", "Q-37",
           **VOTING)  # fmt: skip
async def quorum_end_without_vote(t: LiveTestee) -> None:
    async def silent(hand: MemberHand, channel: int, prepare: Prepare, right: Vote) -> None:
        return None

    async with group_of(t, {}, {"on_prepare": silent}) as (_, mute):
        await hands.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=4))
        await stream.start()
        await stream.finish()
        await mute.until(lambda: mute.dismissed is not None or bool(mute.errors), "L-13", "no DISMISS after the end")
        if mute.errors:
            raise Inconclusive("the leader timed the silent voter out before the stream ended")
        t.trial.expect(
            "Q-37", "wrong DISMISS reason to a voter without the final block", DismissReason.RESIGNED, mute.dismissed
        )


@live_case("leader/quorum-with-drafters", "Under quorum too the stream is that of the target, whoever drafts", "S-17",
           "Q-36", "Q-35", **VOTING)  # fmt: skip
async def quorum_with_drafters(t: LiveTestee) -> None:
    async with group_of(t, {}, {}):
        model = t.own_model()
        await hands.verifier(t, model, twist=pace(0.01))
        await hands.drafter(t, model.drafter(60_000))
        await hands.drafter(t, model.drafter(60_000, 2), hands.lying)
        stream = await open_stream(t, quorum_session(t, max_tokens=30), origins=True)
        await stream.start()
        await stream.finish()


@live_case("leader/quorum-too-few", "Too few voters: QUORUM_UNAVAILABLE, and no smaller group", "Q-1", "Q-3",
           bracket=True, **VOTING)  # fmt: skip
async def quorum_too_few(t: LiveTestee) -> None:
    async with group_of(t):
        await hands.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t))
        await stream.peer.refused(stream.channel, "Q-1", ErrorCode.QUORUM_UNAVAILABLE)


@live_case("leader/quorum-waits-for-votes",
           "Nothing is delivered before a majority has voted; one vote besides the leader's own is enough", "Q-34",
           "Q-35", "Q-36", "K-3", **VOTING)  # fmt: skip
async def quorum_waits(t: LiveTestee) -> None:
    gate = trio.Event()

    async def hold(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        await gate.wait()
        return vote

    async def never(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> None:
        return None

    async with group_of(t, {"on_prepare": hold}, {"on_prepare": never}):
        verifier = await hands.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=8))
        await stream.start()
        await verifier.until(lambda: len(verifier.requests) > 1, "Q-36", "VERIFY of the next block waits for votes")
        await stream.peer.silent(stream.channel, "Q-34", 0.4)
        gate.set()
        await stream.finish()


@live_case("leader/quorum-ahead-of-votes",
           "With slow votes, the leader limits the blocks that await votes, and pauses at that limit", "Q-36",
           waits=4.0, revision=2, **VOTING)  # fmt: skip
async def quorum_ahead_of_votes(t: LiveTestee) -> None:
    """Each voter answers often enough to be kept, and far more slowly than blocks come."""

    async def slow(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        with trio.move_on_after(1.0):
            await paused.wait()
        return vote

    paused = trio.Event()
    async with group_of(t, {"on_prepare": slow}, {"on_prepare": slow}) as members:
        verifier = await hands.verifier(t, t.own_model(), twist=pace(0.02))
        stream = await open_stream(t, quorum_session(t, max_tokens=3000))
        await stream.start()
        verified, since = 0, t.trial.elapsed
        while t.trial.elapsed < since + PAUSE:
            if len(verifier.requests) > verified:
                verified, since = len(verifier.requests), t.trial.elapsed
            for hand in members:
                proposed = [a.message.height for a in hand.peer.arrivals if isinstance(a.message, Prepare)]
                voted = hand.prepares[-1].height if hand.prepares else 0
                if proposed and proposed[-1] - voted > MOST_AHEAD:
                    said = "the leader keeps proposing blocks although none gets a vote"
                    wanted = f"a pause: after 16 blocks by default, after {MOST_AHEAD} at most"
                    raise Failed("Q-36", said, wanted, f"{proposed[-1] - voted} blocks")
            await trio.sleep(0.05)
        paused.set()
        await verifier.until(lambda: len(verifier.requests) > verified, "Q-36", "rounds do not resume after votes")


@live_case("leader/quorum-one-silent", "One silent voter out of three does not stall the session", "Q-30", "Q-34",
           "L-7", **VOTING)  # fmt: skip
async def quorum_one_silent(t: LiveTestee) -> None:
    async def nothing(hand: MemberHand, enlist: Enlist, right: Enlisted) -> None:
        return None

    async with group_of(t, {"on_enlist": nothing}, {}):
        await hands.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t))
        await stream.start()
        await stream.finish()


@live_case("leader/quorum-voter-dies", "Losing one voter of three does not stall a session", "Q-34", "Q-43", "L-7",
           **VOTING)  # fmt: skip
async def quorum_voter_dies(t: LiveTestee) -> None:
    async def die(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Vote | None:
        if prepare.height < 3:
            return vote
        await hand.peer.hang_up()
        return None

    async with group_of(t, {"on_prepare": die}, {}):
        await hands.verifier(t, t.own_model(), twist=pace(0.02))
        stream = await open_stream(t, quorum_session(t))
        await stream.start()
        await stream.finish()


@live_case("leader/quorum-catches-up", "A late voter is sent everything after its committed prefix in one PREPARE",
           "Q-33", "Q-39", **VOTING)  # fmt: skip
async def quorum_catches_up(t: LiveTestee) -> None:
    gate = trio.Event()

    async def late(hand: MemberHand, enlist: Enlist, right: Enlisted) -> Enlisted:
        await gate.wait()
        return right

    async with group_of(t, {"on_enlist": late}, {}) as members:
        await hands.verifier(t, t.own_model(), twist=pace(0.02))
        stream = await open_stream(t, quorum_session(t, max_tokens=30))
        await stream.start()
        for _ in range(3):
            await stream.step()
        gate.set()
        await members[0].until(lambda: bool(members[0].prepares), "Q-33", "no PREPARE for a voter that came late")
        first = members[0].prepares[0]
        if len(first.tokens) < 3:
            raise Failed(
                "Q-33",
                "the first PREPARE to a voter that enlisted late omits tokens that were already verified",
                "3 tokens or more",
                len(first.tokens),
            )
        await stream.finish()


async def _refused(member: MemberHand, otherwise: str) -> None:
    """The leader has ended this voter's channel for its VOTE."""
    await member.until(lambda: bool(member.errors), "Q-24", otherwise)


@live_case("leader/quorum-wild-vote", "A VOTE for a block that was never proposed ends only that voter's channel",
           "Q-24", "Q-43", "L-7", "E-3", **VOTING)  # fmt: skip
async def quorum_wild_vote(t: LiveTestee) -> None:
    async def wild(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        return Vote(view=vote.view, height=vote.height + 50, digest=bytes(32)) if prepare.height >= 2 else vote

    async def later(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        # Without this vote the block that is voted on so wildly is not committed, and the session not over, too soon.
        if prepare.height >= 2:
            await _refused(members[0], "a VOTE for what was never proposed was not refused")
        return vote

    async with group_of(t, {"on_prepare": wild}, {"on_prepare": later}) as members:
        await hands.verifier(t, t.own_model(), twist=pace(0.02))
        stream = await open_stream(t, quorum_session(t))
        await stream.start()
        await stream.finish()
        await _refused(members[0], "a VOTE for what was never proposed was not refused")
        t.trial.expect_code(
            "Q-24",
            "a VOTE for an unproposed block gets the wrong ERROR code",
            ErrorCode.LEDGER_MISMATCH,
            members[0].errors[0],
        )


@live_case("leader/quorum-other-digest", "A VOTE with a wrong digest is not counted: the voter equivocates", "Q-24",
           "Q-34", **VOTING)  # fmt: skip
async def quorum_other_digest(t: LiveTestee) -> None:
    async def equivocate(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        return Vote(view=vote.view, height=vote.height, digest=bytes(32))

    async def later(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        # A leader need not look at the digest of a VOTE that comes when the block is committed already.
        await _refused(members[0], "a VOTE with another digest was not refused")
        return vote

    async with group_of(t, {"on_prepare": equivocate}, {"on_prepare": later}) as members:
        await hands.verifier(t, t.own_model(), twist=pace(0.02))
        stream = await open_stream(t, quorum_session(t))
        await stream.start()
        await stream.finish()
        await _refused(members[0], "a VOTE with another digest was not refused")


@live_case("leader/quorum-false-report", "An impossible ENLISTED is refused; the other voters carry the session",
           "Q-31", "L-7", **VOTING)  # fmt: skip
async def quorum_false_report(t: LiveTestee) -> None:
    t.trial.referee.mocks.allow("Q-17")
    async def lie(hand: MemberHand, enlist: Enlist, right: Enlisted) -> Enlisted:
        return Enlisted(
            view=0,
            height=0,
            committed=right.committed,
            position=right.position,
            digest=bytes(32),
            tokens=(),
            finish=None,
        )

    async with group_of(t, {"on_enlist": lie}, {}) as members:
        await hands.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t))
        arrival = await stream.peer.anything(stream.channel, "Q-31", "OPENED or ERROR")
        if isinstance(arrival.message, Error):
            t.trial.note(f"the session was not founded: {described(arrival.message)}")
            return
        stream.peer._inbox.insert(0, arrival)
        await stream.start()
        await stream.finish()
        t.trial.note(f"the false report was {'refused' if members[0].errors else 'not used'}")


@live_case("leader/quorum-view-stale", "A voter has promised a higher view: the leader resigns and reports it", "Q-43",
           "Q-53", bracket=True, **VOTING)  # fmt: skip
async def quorum_view_stale(t: LiveTestee) -> None:
    async def stale(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Any:
        if prepare.height < 2:
            return vote
        return Error(code=int(ErrorCode.VIEW_STALE), clause="Q-16", text="a higher view was promised, says the suite")

    async with group_of(t, {"on_prepare": stale}, {}) as members:
        await hands.verifier(t, t.own_model(), twist=pace(0.02))
        stream = await open_stream(t, quorum_session(t, max_tokens=500))
        await stream.start()
        error = await _error(stream)
        t.trial.expect_code("Q-43", "wrong ERROR code from a deposed leader", ErrorCode.VIEW_STALE, error)
        other = members[1]
        await other.until(lambda: other.dismissed is not None, "Q-43", "no DISMISS to the other voters")
        t.trial.expect("Q-43", "the DISMISS reason is not RESIGNED", int(DismissReason.RESIGNED), other.dismissed)


async def _error(stream: Stream, within: float = 15.0) -> Error:
    """Read blocks until ERROR comes on the channel."""
    with trio.move_on_after(stream.peer.trial.seconds(within)):
        while (arrival := await stream.peer.next(stream.channel)) is not None:
            if isinstance(arrival.message, Error):
                return arrival.message
            if not isinstance(arrival.message, Block):
                raise Failed("Q-43", "the stream ends without an ERROR", "ERROR", described(arrival.message))
        raise Failed("Q-43", "the leader disconnects without an ERROR", "ERROR on the channel", stream.peer.ended)
    raise Failed("Q-43", "the leader does not resign by sending ERROR to the client", "ERROR", "nothing", timed=True)


@live_case("leader/quorum-lost",
           "A leader that lost its majority resigns with QUORUM_LOST, and delivers nothing that was not voted for",
           "Q-43", "Q-34", "E-4", bracket=True, **VOTING)  # fmt: skip
async def quorum_lost(t: LiveTestee) -> None:
    async def die(hand: MemberHand, channel: int, prepare: Prepare, vote: Vote) -> Vote | None:
        if prepare.height < 3:
            return vote
        await hand.peer.hang_up()
        return None

    async with group_of(t, {"on_prepare": die}, {"on_prepare": die}):
        await hands.verifier(t, t.own_model(), twist=pace(0.02))
        stream = await open_stream(t, quorum_session(t, max_tokens=500))
        await stream.start()
        error = await _error(stream)
        t.trial.expect_code("Q-43", "wrong ERROR code after quorum loss", ErrorCode.QUORUM_LOST, error)


@live_case("leader/quorum-not-founded", "Without promises from a majority: QUORUM_UNAVAILABLE in time, before OPENED",
           "Q-43", "Q-30", bracket=True, **VOTING)  # fmt: skip
async def quorum_not_founded(t: LiveTestee) -> None:
    async def nothing(hand: MemberHand, enlist: Enlist, right: Enlisted) -> None:
        return None

    async with group_of(t, {"on_enlist": nothing}, {"on_enlist": nothing}):
        await hands.verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t))
        await stream.peer.refused(stream.channel, "Q-43", ErrorCode.QUORUM_UNAVAILABLE, within=15.0)


@live_case("leader/quorum-close", "CLOSE under quorum: the end is voted on, END names all blocks before it", "Q-38",
           "S-15", "S-10", **VOTING)  # fmt: skip
async def quorum_close(t: LiveTestee) -> None:
    async with group_of(t, {}, {}) as members:
        await hands.verifier(t, t.own_model(), twist=pace(0.03))
        stream = await open_stream(t, quorum_session(t, max_tokens=500))
        await stream.start()
        await stream.step()
        await stream.peer.send(Close(), stream.channel)
        end = await stream.finish()
        t.trial.expect("Q-38", "END after CLOSE has the wrong finish reason", int(Finish.CLOSED), end.finish)
        for hand in members:
            await hand.until(lambda h=hand: h.dismissed is not None, "L-13", "no DISMISS after CLOSE")
        finishes = [hand.finish for hand in members if hand.dismissed == DismissReason.SESSION_ENDED]
        t.trial.expect("Q-38", "no voter got the CLOSED block and SESSION_ENDED", True, int(Finish.CLOSED) in finishes)


@live_case("leader/quorum-client-gone", "Under quorum the stream continues to its end without its client", "L-14",
           "Q-40", "Q-53", **VOTING)  # fmt: skip
async def quorum_client_gone(t: LiveTestee) -> None:
    async with group_of(t, {}, {}) as members:
        await hands.verifier(t, t.own_model(), twist=pace(0.02))
        stream = await open_stream(t, quorum_session(t, max_tokens=12))
        await stream.start()
        await stream.step()
        await stream.peer.hang_up()
        hand = members[0]
        await hand.until(lambda: hand.dismissed is not None, "L-14", "the session did not come to its end", 10.0)
        t.trial.expect("L-14", "a voter's log lacks the final block", int(Finish.LENGTH), hand.finish)


@live_case("leader/quorum-member-away",
           "With a majority connected, a previously connected voter is also named in the group", "Q-4", "Q-34",
           **VOTING)  # fmt: skip
async def quorum_member_away(t: LiveTestee) -> None:
    async with group_of(t, {}, {}) as members:
        await hands.verifier(t, t.own_model())
        gone = members[0]
        await gone.peer.leave()
        await gone.peer.over("C-13")
        await members[1].peer.alive("H-2")
        stream = await open_stream(t, quorum_session(t))
        opened = await stream.start()
        assert opened.group is not None
        ids = [opened.group[i : i + 32] for i in range(0, len(opened.group), 32)]
        t.trial.expect("Q-4", "the group does not begin with the leader", stream.peer.peer_id, ids[0])
        connected = members[1].peer.identity.node_id
        if connected not in ids:
            raise Failed("Q-4", "OPENED's `group` omits a connected voter", connected, [i.hex()[:8] for i in ids])
        if len(ids) == 3 and ids[2] != gone.peer.identity.node_id:
            t.trial.note("the third member is one that was connected earlier than the one that left last")
        await stream.finish()
