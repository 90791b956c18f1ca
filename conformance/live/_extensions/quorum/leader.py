"""Sections 16.6 to 16.10 at a leader: whole sessions, and how it handles votes and a voter's refusals.

The mock voters' `on_enlist` and `on_prepare` hooks can delay or replace the correct answer.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import trio

from conformance.live._kit.client import Stream, open_stream, quorum_session
from conformance.live._kit.drafter import lying, mock_drafter
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.mock import same_contract
from conformance.live._kit.peer import described
from conformance.live._kit.quorum import MAX_UNCOMMITTED, check_group, mock_voters
from conformance.live._kit.recovery import TAKEOVER_TIMEOUT_S, other_member, prepare_takeover
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import VOTING, Recovery, live_case
from conformance.live._kit.sessions import flip_last_bit
from conformance.live._kit.verifier import delayed_by, mock_verifier
from conformance.live._kit.voter import MockVoter
from conformance.verdict import Failed, Inconclusive, Skipped
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Block, Close, Enlist, Enlisted, Error, Prepare, Vote, Wait

PAUSE = 0.6
"""Seconds without a VERIFY that are no round, but a leader that waits."""


@live_case("leader/quorum", "A session of the quorum profile: promised, voted for, committed, delivered, ended", "Q-1",
           "Q-2", "Q-30", "Q-33", "Q-37", "Q-39", "S-17", **VOTING)  # fmt: skip
async def quorum(t: LiveHarness) -> None:
    async with mock_voters(t, {}, {}) as members:
        await mock_verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=10))
        await stream.start()
        check_group(t, stream, members)
        await stream.finish()
        for hand in members:
            await hand.until(
                lambda h=hand: h.dismissed is not None,  # type: ignore[misc]
                "L-13",
                "no DISMISS after the end of the session",
            )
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
            same_contract(hand.enlists[0], stream.session)  # type: ignore[arg-type]
            t.trial.expect("Q-10", "the first ENLIST is not for election term (view) 0", 0, hand.enlists[0].view)


@live_case("leader/quorum-end-without-vote",
           "A voter that did not vote for the end gets DISMISS with RESIGNED, not SESSION_ENDED", "Q-37",
           **VOTING)  # fmt: skip
async def quorum_end_without_vote(t: LiveHarness) -> None:
    async def silent(hand: MockVoter, channel: int, prepare: Prepare, right: Vote) -> None:
        return None

    async with mock_voters(t, {}, {"on_prepare": silent}) as (_, mute):
        await mock_verifier(t, t.own_model())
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
async def quorum_with_drafters(t: LiveHarness) -> None:
    async with mock_voters(t, {}, {}):
        model = t.own_model()
        await mock_verifier(t, model, twist=delayed_by(0.01))
        await mock_drafter(t, model.drafter(60_000))
        await mock_drafter(t, model.drafter(60_000, 2), lying)
        stream = await open_stream(t, quorum_session(t, max_tokens=30), origins=True)
        await stream.start()
        await stream.finish()


@live_case("leader/quorum-too-few", "Too few voters: QUORUM_UNAVAILABLE, and no smaller group", "Q-1", "Q-3",
           bracket=True, **VOTING)  # fmt: skip
async def quorum_too_few(t: LiveHarness) -> None:
    async with mock_voters(t):
        await mock_verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t))
        await stream.peer.refused(stream.channel, "Q-1", ErrorCode.QUORUM_UNAVAILABLE)


@live_case("leader/quorum-waits-for-votes",
           "Nothing is delivered before a majority has voted; one vote besides the leader's own is enough", "Q-34",
           "Q-35", "Q-36", "K-3", **VOTING)  # fmt: skip
async def quorum_waits(t: LiveHarness) -> None:
    gate = trio.Event()

    async def hold(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        await gate.wait()
        return vote

    async def never(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> None:
        return None

    async with mock_voters(t, {"on_prepare": hold}, {"on_prepare": never}):
        verifier = await mock_verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=8))
        await stream.start()
        await verifier.until(lambda: len(verifier.requests) > 1, "Q-36", "VERIFY of the next block waits for votes")
        await stream.peer.silent(stream.channel, "Q-34", 0.4)
        gate.set()
        await stream.finish()


@live_case("leader/quorum-ahead-of-votes",
           "With slow votes, the leader limits the blocks that await votes, and pauses at that limit", "Q-36",
           waits=4.0, revision=2, **VOTING)  # fmt: skip
async def quorum_ahead_of_votes(t: LiveHarness) -> None:
    """Each voter answers often enough to be kept, and far more slowly than blocks come."""

    async def slow(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        with trio.move_on_after(1.0):
            await paused.wait()
        return vote

    paused = trio.Event()
    async with mock_voters(t, {"on_prepare": slow}, {"on_prepare": slow}) as members:
        verifier = await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
        stream = await open_stream(t, quorum_session(t, max_tokens=3000))
        await stream.start()
        verified, since = 0, t.trial.elapsed
        while t.trial.elapsed < since + PAUSE:
            if len(verifier.requests) > verified:
                verified, since = len(verifier.requests), t.trial.elapsed
            for hand in members:
                proposed = [a.message.height for a in hand.peer.arrivals if isinstance(a.message, Prepare)]
                voted = hand.prepares[-1].height if hand.prepares else 0
                if proposed and proposed[-1] - voted > MAX_UNCOMMITTED:
                    said = "the leader keeps proposing blocks although none gets a vote"
                    wanted = f"a pause: after 16 blocks by default, after {MAX_UNCOMMITTED} at most"
                    raise Failed("Q-36", said, wanted, f"{proposed[-1] - voted} blocks")
            await trio.sleep(0.05)
        paused.set()
        await verifier.until(lambda: len(verifier.requests) > verified, "Q-36", "rounds do not resume after votes")


@live_case("leader/quorum-one-silent", "One silent voter out of three does not stall the session", "Q-30", "Q-34",
           "L-7", **VOTING)  # fmt: skip
async def quorum_one_silent(t: LiveHarness) -> None:
    async def nothing(hand: MockVoter, enlist: Enlist, right: Enlisted) -> None:
        return None

    async with mock_voters(t, {"on_enlist": nothing}, {}):
        await mock_verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t))
        await stream.start()
        await stream.finish()


@live_case("leader/quorum-voter-dies", "Losing one voter of three does not stall a session", "Q-34", "Q-43", "L-7",
           **VOTING)  # fmt: skip
async def quorum_voter_dies(t: LiveHarness) -> None:
    async def die(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Vote | None:
        if prepare.height < 3:
            return vote
        await hand.peer.hang_up()
        return None

    async with mock_voters(t, {"on_prepare": die}, {}):
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
        stream = await open_stream(t, quorum_session(t))
        await stream.start()
        await stream.finish()


@live_case("leader/quorum-catches-up", "A late voter is sent everything after its committed prefix in one PREPARE",
           "Q-33", "Q-39", **VOTING)  # fmt: skip
async def quorum_catches_up(t: LiveHarness) -> None:
    gate = trio.Event()

    async def late(hand: MockVoter, enlist: Enlist, right: Enlisted) -> Enlisted:
        await gate.wait()
        return right

    async with mock_voters(t, {"on_enlist": late}, {}) as members:
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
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


async def _refused(member: MockVoter, otherwise: str) -> None:
    """The leader has ended this voter's channel for its VOTE."""
    await member.until(lambda: bool(member.errors), "Q-24", otherwise)


@live_case("leader/quorum-wild-vote", "A VOTE for a block that was never proposed ends only that voter's channel",
           "Q-24", "Q-43", "L-7", "E-3", **VOTING)  # fmt: skip
async def quorum_wild_vote(t: LiveHarness) -> None:
    async def wild(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        return Vote(view=vote.view, height=vote.height + 50, digest=bytes(32)) if prepare.height >= 2 else vote

    async def later(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        # Without this vote the block that is voted on so wildly is not committed, and the session not over, too soon.
        if prepare.height >= 2:
            await _refused(members[0], "a VOTE for what was never proposed was not refused")
        return vote

    async with mock_voters(t, {"on_prepare": wild}, {"on_prepare": later}) as members:
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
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
async def quorum_other_digest(t: LiveHarness) -> None:
    async def equivocate(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        return Vote(view=vote.view, height=vote.height, digest=bytes(32))

    async def later(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Vote:
        # A leader need not look at the digest of a VOTE that comes when the block is committed already.
        await _refused(members[0], "a VOTE with another digest was not refused")
        return vote

    async with mock_voters(t, {"on_prepare": equivocate}, {"on_prepare": later}) as members:
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
        stream = await open_stream(t, quorum_session(t))
        await stream.start()
        await stream.finish()
        await _refused(members[0], "a VOTE with another digest was not refused")


@live_case("leader/quorum-false-report", "An impossible ENLISTED is refused; the other voters carry the session",
           "Q-31", "L-7", **VOTING)  # fmt: skip
async def quorum_false_report(t: LiveHarness) -> None:
    t.trial.referee.mocks.allow("Q-17")

    async def lie(hand: MockVoter, enlist: Enlist, right: Enlisted) -> Enlisted:
        return Enlisted(
            view=0,
            height=0,
            committed=right.committed,
            position=right.position,
            digest=bytes(32),
            tokens=(),
            finish=None,
        )

    async with mock_voters(t, {"on_enlist": lie}, {}) as members:
        await mock_verifier(t, t.own_model())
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
async def quorum_view_stale(t: LiveHarness) -> None:
    async def stale(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Any:
        if prepare.height < 2:
            return vote
        return Error(code=int(ErrorCode.VIEW_STALE), clause="Q-16", text="a higher view was promised, says the suite")

    async with mock_voters(t, {"on_prepare": stale}, {}) as members:
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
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
async def quorum_lost(t: LiveHarness) -> None:
    async def die(hand: MockVoter, channel: int, prepare: Prepare, vote: Vote) -> Vote | None:
        if prepare.height < 3:
            return vote
        await hand.peer.hang_up()
        return None

    async with mock_voters(t, {"on_prepare": die}, {"on_prepare": die}):
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
        stream = await open_stream(t, quorum_session(t, max_tokens=500))
        await stream.start()
        error = await _error(stream)
        t.trial.expect_code("Q-43", "wrong ERROR code after quorum loss", ErrorCode.QUORUM_LOST, error)


@live_case("leader/quorum-not-founded", "Without promises from a majority: QUORUM_UNAVAILABLE in time, before OPENED",
           "Q-43", "Q-30", bracket=True, **VOTING)  # fmt: skip
async def quorum_not_founded(t: LiveHarness) -> None:
    async def nothing(hand: MockVoter, enlist: Enlist, right: Enlisted) -> None:
        return None

    async with mock_voters(t, {"on_enlist": nothing}, {"on_enlist": nothing}):
        await mock_verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t))
        await stream.peer.refused(stream.channel, "Q-43", ErrorCode.QUORUM_UNAVAILABLE, within=15.0)


@live_case("leader/quorum-close", "CLOSE under quorum: the end is voted on, END names all blocks before it", "Q-38",
           "S-15", "S-10", **VOTING)  # fmt: skip
async def quorum_close(t: LiveHarness) -> None:
    async with mock_voters(t, {}, {}) as members:
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.03))
        stream = await open_stream(t, quorum_session(t, max_tokens=500))
        await stream.start()
        await stream.step()
        await stream.peer.send(Close(), stream.channel)
        end = await stream.finish()
        t.trial.expect("Q-38", "END after CLOSE has the wrong finish reason", int(Finish.CLOSED), end.finish)
        for hand in members:
            await hand.until(
                lambda h=hand: h.dismissed is not None,  # type: ignore[misc]
                "L-13",
                "no DISMISS after CLOSE",
            )
        finishes = [hand.finish for hand in members if hand.dismissed == DismissReason.SESSION_ENDED]
        t.trial.expect("Q-38", "no voter got the CLOSED block and SESSION_ENDED", True, int(Finish.CLOSED) in finishes)


@live_case("leader/quorum-client-gone", "Under quorum the stream continues to its end without its client", "L-14",
           "Q-40", "Q-53", **VOTING)  # fmt: skip
async def quorum_client_gone(t: LiveHarness) -> None:
    async with mock_voters(t, {}, {}) as members:
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.02))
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
async def quorum_member_away(t: LiveHarness) -> None:
    async with mock_voters(t, {}, {}) as members:
        await mock_verifier(t, t.own_model())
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


# ---------------------------------------------------------------- wrong votes and refusals

REENLIST_TIMEOUT_S = 8.0
"""Seconds within which the leader must retry a voter that refused: four times the vote timeout of section 16.8."""
NEXT_PREPARE_WAIT_S = 0.3
"""Seconds that a voter waits for a further PREPARE, to vote on both at once."""
UNKNOWN = Error(code=int(ErrorCode.SESSION_UNKNOWN), clause="Q-63", text="simulated by the suite")
_wait_for: Callable[..., Awaitable[None]] = MockVoter.until


async def _never_vote(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> None:
    """Never vote."""


@live_case("leader/quorum-one-vote-for-all", "A VOTE for a later block counts for those before it", "Q-24", **VOTING)
async def one_vote_for_all(t: LiveHarness) -> None:
    """One voter skips its vote whenever a later block arrives soon, and the other never votes."""

    async def last_only(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote | None:
        with trio.move_on_after(0.0 if prepare.finish is not None else NEXT_PREPARE_WAIT_S):
            while not any(isinstance(message, Prepare) for message in mock.peer.waiting(channel)):
                await trio.sleep(NEXT_PREPARE_WAIT_S / 30)
            return None
        return correct

    async def once(mock: MockVoter, enlist: Enlist, correct: Enlisted) -> Enlisted | None:
        return correct if len(mock.enlists) == 1 else None

    async with mock_voters(t, {"on_prepare": last_only, "on_enlist": once}, {"on_prepare": _never_vote}) as (voter, _):
        await mock_verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=4))
        await stream.start()
        await _wait_for(voter, lambda: voter.finish is not None, "Q-37", "the end of the stream is not proposed")
        await _wait_for(
            voter, lambda: voter.dismissed is not None, "Q-24", "a VOTE for the last block does not commit it"
        )
        await stream.finish()


async def _refuse_vote(t: LiveHarness, row: Refusal, after: Recovery | None = None) -> None:
    """The row corrupts one VOTE. The other voter waits, so that nothing is committed meanwhile."""
    if after:  # The case is being repeated after a leader failover.
        return await _wrong_first_vote(t, row.invalid)

    async def wrong(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote | None:
        return None if prepare.finish is None else row.invalid(correct)

    async def later(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote:
        await _expect_mismatch(members[0])
        return correct

    async with mock_voters(t, {"on_prepare": wrong}, {"on_prepare": later}) as members:
        await mock_verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=1))
        await stream.start()
        await _expect_mismatch(members[0])
        await stream.finish()


async def _wrong_first_vote(t: LiveHarness, corrupt: Callable[[Vote], Vote]) -> None:
    """Corrupt the first VOTE after a takeover. The verifier is paused, so that no later block exists."""

    async def wrong(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote:
        return corrupt(correct)

    await t.need_role(Role.VOTER)
    previous = await prepare_takeover(t)
    await mock_verifier(t, t.own_model(), allowed=0)  # The verifier withholds its verdicts.
    voter = await other_member(t, previous, on_prepare=wrong)
    await previous.leading.peer.hang_up()
    await _wait_for(voter, lambda: bool(voter.prepares), "Q-41", "no PREPARE after the takeover", TAKEOVER_TIMEOUT_S)
    await _expect_mismatch(voter)


async def _expect_mismatch(voter: MockVoter) -> None:
    reason = "a VOTE for a block that was not sent on its channel is not refused"
    await _wait_for(voter, lambda: bool(voter.errors), "Q-24", reason)
    if voter.errors[0].code != ErrorCode.LEDGER_MISMATCH:
        raise Failed("Q-24", reason, "LEDGER_MISMATCH", voter.errors[0])


refusals(_refuse_vote, "leader/quorum-vote-", repeat=[Recovery.TAKEOVER], **VOTING, rows=[
    Refusal("other-view", "A VOTE of another view is refused", "Q-24", lambda vote: replace(vote, view=vote.view + 3)),
    Refusal("next-height", "A VOTE for the next height is refused", "Q-24",
            lambda vote: replace(vote, height=vote.height + 1)),
    Refusal("end-of-digest", "A VOTE whose digest differs in its last byte is refused", "Q-24",
            lambda vote: replace(vote, digest=flip_last_bit(vote.digest))),
])  # fmt: skip


@live_case("leader/quorum-vote-of-another-channel", "A VOTE for a block that only another voter was sent is refused",
           "Q-24", since="draft-4", **VOTING)  # fmt: skip
async def vote_of_another_channel(t: LiveHarness) -> None:
    """A late voter is sent all blocks as one (clause Q-33), but votes for the first of them."""

    async def late(mock: MockVoter, enlist: Enlist, correct: Enlisted) -> Enlisted:
        await _wait_for(early, lambda: early.finish is not None, "Q-37", "the end of the stream is not proposed")
        return correct

    async def first_only(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote | None:
        return correct if prepare.finish is None else None

    async def vote_for_first(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote:
        if early.prepares[0].height == prepare.height:
            raise Skipped("this case needs several blocks, but the leader proposed the whole stream as one block")
        return replace(correct, height=early.prepares[0].height, digest=early.prepares[0].digest)

    async with mock_voters(t, {"on_prepare": first_only}, {"on_enlist": late, "on_prepare": vote_for_first}) as (
        early,
        voter,
    ):
        await mock_verifier(t, t.own_model())
        await (await open_stream(t, quorum_session(t, max_tokens=3))).start()
        await _expect_mismatch(voter)


@live_case("leader/quorum-voter-mismatch", "A voter that refused a block is enlisted and caught up again", "Q-22",
           waits=2.0, **VOTING)  # fmt: skip
async def voter_mismatch(t: LiveHarness) -> None:
    async def once(mock: MockVoter, channel: int, prepare: Prepare, correct: Vote) -> Vote | Error:
        if len(mock.enlists) > 1:
            return correct
        return Error(code=int(ErrorCode.LEDGER_MISMATCH), clause="Q-22", text="simulated by the suite")

    async with mock_voters(t, {"on_prepare": once}, {}) as (voter, _):
        await mock_verifier(t, t.own_model(), twist=delayed_by(0.2))
        await (await open_stream(t, quorum_session(t, max_tokens=500))).start()
        await _wait_for(
            voter,
            lambda: len(voter.enlists) > 1,
            "Q-22",
            "a voter that refused is not enlisted again",
            REENLIST_TIMEOUT_S,
        )
        before = len(voter.prepares)
        await _wait_for(voter, lambda: len(voter.prepares) > before, "Q-22", "a voter that refused is not caught up")


@live_case("leader/quorum-voter-forgot",
           "A member that has forgotten the session counts as lost; the session continues", "Q-63",
           **VOTING)  # fmt: skip
async def voter_forgot(t: LiveHarness) -> None:
    gate = trio.Event()

    async def forgot(mock: MockVoter, enlist: Enlist, correct: Enlisted) -> Error:
        return UNKNOWN

    async def later(mock: MockVoter, enlist: Enlist, correct: Enlisted) -> Enlisted:
        await gate.wait()
        return correct

    async with mock_voters(t, {"on_enlist": forgot}, {"on_enlist": later}) as (lost, _):
        await mock_verifier(t, t.own_model())
        stream = await open_stream(t, quorum_session(t, max_tokens=4))
        await _wait_for(lost, lambda: bool(lost.enlists), "Q-30", "a member is not enlisted")
        await stream.peer.silent(stream.channel, "Q-63", NEXT_PREPARE_WAIT_S, but=(Wait,))
        gate.set()
        await stream.start()
        await stream.finish()
