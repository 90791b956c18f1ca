"""Leader cases for section 16.7: blocks from verdict to END, with the case releasing each verdict and vote."""

from __future__ import annotations

from conformance.live import hands as mocks
from conformance.live._quorum_stepping import (
    QUIET_S,
    disconnect,
    lock_voters,
    open_group,
    read_tokens,
    start_group,
    wait_for_enlist,
)
from conformance.live._session_helpers import live_case
from conformance.live.cases_quorum import VOTING
from conformance.live.members import Log
from conformance.live.streams import Stream, quorum_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.verdict import Failed
from dsdproto.registry import DismissReason, Finish, Role
from dsdproto.wire.messages import Assign, Close, End, Prepare, Wait

LEADER = Role.LEADER
ENDED, RESIGNED = DismissReason.SESSION_ENDED, DismissReason.RESIGNED


async def _expect_only_tokens(stream: Stream, tokens: int, clause: str) -> None:
    """Check that the client gets ``tokens`` tokens in total, and nothing more for now."""
    await read_tokens(stream, tokens)
    stream.peer.trial.expect(clause, "the client is sent uncommitted tokens", tokens, len(stream.session.committed))
    await stream.peer.silent(stream.channel, clause, QUIET_S, but=(Wait,))


@live_case("leader/quorum-block-by-block", "A vote commits its block and earlier ones, and every voter gets COMMIT",
           "Q-32", "Q-33", "Q-34", "Q-35", "Q-36", "Q-39", **VOTING)  # fmt: skip
async def block_by_block(t: LiveHarness) -> None:
    await lock_voters(t)
    verifier = await mocks.verifier(t, t.own_model(), allowed=0)  # Answers only the rounds that `allow` permits.
    stream, one, other = await open_group(t, quorum_session(t))  # The client and two mock voters.
    blocks = []
    for count in (1, 2, 3):
        verifier.allow(count)
        blocks.append(await one.wait_for_prepare(count, "Q-36"))
        t.trial.expect("Q-32", "block numbers in PREPARE do not count up from 1", count, blocks[-1].height)
        await other.wait_for_prepare(count, "Q-33")
    await one.vote(blocks[0])
    await _expect_only_tokens(stream, 1, "Q-35")
    await one.wait_for_commit(1, "Q-39")  # Wait for the COMMIT of this height.
    await other.vote(blocks[2])
    await other.wait_for_commit(3, "Q-39")
    await one.wait_for_commit(3, "Q-39")
    await read_tokens(stream, 3)


@live_case("leader/quorum-last-block",
           "END waits for votes on the last block; then every voter gets COMMIT and DISMISS", "Q-36", "Q-37", "Q-40",
           **VOTING)  # fmt: skip
async def last_block(t: LiveHarness) -> None:
    await lock_voters(t)
    verifier = await mocks.verifier(t, t.own_model(), allowed=0)
    stream, one, other = await open_group(t, quorum_session(t, max_tokens=2))
    verifier.allow(1)
    first = await one.wait_for_prepare(1, "Q-36")
    verifier.allow(2)
    last = await one.wait_for_prepare(2, "Q-36")
    await other.wait_for_prepare(2, "Q-33")
    await other.vote(first)
    await _expect_only_tokens(stream, 1, "Q-37")
    await one.vote(last)
    await stream.finish()
    for voter, reason in ((one, ENDED), (other, RESIGNED)):
        await voter.wait_for_commit(last.height, "Q-37")
        await voter.expect_dismiss(reason, "Q-37")


@live_case("leader/quorum-voter-returns",
           "A voter that reconnects is caught up from its committed prefix, and votes again", "Q-33", "Q-34", "Q-39",
           "Q-1", **VOTING)  # fmt: skip
async def voter_returns(t: LiveHarness) -> None:
    await lock_voters(t)
    verifier, session = await mocks.verifier(t, t.own_model(), allowed=0), quorum_session(t)
    stream, one, other = await open_group(t, session)
    prompt, tokens = len(session.prompt), session.ahead(4)
    for count in (1, 2, 3):
        verifier.allow(count)
        await other.vote(await other.wait_for_prepare(count, "Q-33"))
    verifier.allow(4)
    await other.wait_for_prepare(4, "Q-33")
    await read_tokens(stream, 3)
    # The voter lags; then it holds a block that it has not voted for; then it knows that all is committed.
    for log in (Log(0, 2, tokens[:2], committed=1), Log(0, 4, tokens, committed=3), Log(0, 4, tokens, committed=4)):
        await disconnect(one.peer)
        await t.connect(Role.VOTER, name="stranger")
        one = await wait_for_enlist(t, await t.connect(Role.VOTER, identity=one.peer.identity), session, "Q-44")
        t.trial.expect("Q-1", "the commit group changed when a voter reconnected", other.enlist.group, one.enlist.group)
        await one.report(log)
        first = await one.expect(Prepare, "Q-33")
        t.trial.expect("Q-39", "a lagging voter gets COMMIT before its catch-up PREPARE", 0, one.committed)
        wanted = (4, prompt + log.committed, tokens[log.committed :])
        got = (first.height, first.position, first.tokens)
        problem = "a voter's first PREPARE has the wrong block number, position or tokens"
        t.trial.expect("Q-33", problem, wanted, got, fields="height position tokens")
        await one.wait_for_commit(max(3, log.committed), "Q-39")
        if log.committed == 3:
            await _expect_only_tokens(stream, 3, "Q-34")
            await one.vote(first)
            await read_tokens(stream, 4)


@live_case("leader/quorum-enlists-between-rounds", "Pending tokens get a height before a late voter is caught up",
           "Q-36", "Q-33", **VOTING)  # fmt: skip
async def enlists_between_rounds(t: LiveHarness) -> None:
    await lock_voters(t)
    verifier = await mocks.verifier(t, t.own_model(), allowed=0)
    stream, one, late = await start_group(t, quorum_session(t))
    await one.report()
    await stream.start()
    verifier.allow(2)
    await verifier.wait_for_verify(3, "Q-36")
    await late.report()
    first = await late.expect(Prepare, "Q-33")
    last = await one.wait_for_prepare(2, "Q-36")
    got = (first.height, first.digest)
    problem = "a voter is not caught up to the latest block"
    t.trial.expect("Q-36", problem, (last.height, last.digest), got, fields="height digest")


# ---------------------------------------------------------------- CLOSE


@live_case("leader/quorum-close-behind-blocks", "CLOSE becomes an empty block after those that await votes", "Q-38",
           "Q-36", "Q-37", **VOTING)  # fmt: skip
async def close_behind_blocks(t: LiveHarness) -> None:
    await lock_voters(t)
    verifier = await mocks.verifier(t, t.own_model(), allowed=0)
    stream, one, _ = await open_group(t, quorum_session(t))
    verifier.allow(2)
    await verifier.wait_for_verify(3, "Q-36")
    await stream.peer.send(Close(), stream.channel)
    before, last = 0, await one.expect(Prepare, "Q-38")
    while last.finish is None:
        before, last = last.height, await one.expect(Prepare, "Q-38")
    t.trial.expect("Q-38", "the block that answers CLOSE has the wrong `finish`", Finish.CLOSED, last.finish)
    if last.tokens and last.height == before + 1:  # one PREPARE may complete several blocks
        raise Failed("Q-38", "the final block after the client's CLOSE is not empty", "none", last.tokens)
    verifier.allow(3)  # this verdict comes too late
    await stream.peer.silent(stream.channel, "Q-37", QUIET_S, but=(Wait,))
    await one.vote(last)
    end = await stream.finish()
    got = (end.finish, len(stream.session.committed))
    problem = "END after CLOSE has the wrong finish reason or token count"
    t.trial.expect("Q-38", problem, (Finish.CLOSED, 2), got, fields="finish tokens")
    await one.expect_dismiss(ENDED, "Q-38")


@live_case("leader/quorum-close-behind-the-end", "CLOSE after a block that ends the stream changes nothing", "Q-38",
           "Q-36", **VOTING)  # fmt: skip
async def close_behind_the_end(t: LiveHarness) -> None:
    await lock_voters(t)
    await mocks.verifier(t, t.own_model(), allowed=1)
    stream, one, _ = await open_group(t, quorum_session(t, max_tokens=1))
    last = await one.wait_for_prepare(1, "Q-36")
    await stream.peer.send(Close(), stream.channel)
    await stream.peer.alive("H-2")
    await one.vote(last)
    await one.expect_dismiss(ENDED, "Q-38")
    t.trial.expect("Q-38", "END's `finish` differs from PREPARE's", Finish.LENGTH, (await stream.finish()).finish)


@live_case("leader/quorum-close-before-opened",
           "CLOSE before OPENED ends a session at once, even with answers outstanding", "Q-38", **VOTING)  # fmt: skip
async def close_before_opened(t: LiveHarness) -> None:
    await lock_voters(t)
    verifier = await t.connect(Role.VERIFIER, models=(t.own_model().offer(),))
    await verifier.alive("H-2")
    peers = [await t.connect(Role.VOTER) for _ in range(2)]
    for promised in (True, False):
        session = quorum_session(t)
        stream, *voters = await start_group(t, session, *peers)
        if promised:
            for voter in voters:
                await voter.report()
            await verifier.opening(Assign, "L-1")
        await stream.peer.send(Close(), stream.channel)
        for voter in voters:
            await voter.expect_dismiss(ENDED, "Q-38")
        end = await stream.peer.expect(End, stream.channel, "Q-38")
        wanted = (Finish.CLOSED, len(session.prompt), session.digest)
        problem = "END of an empty stream is incorrect"
        t.trial.expect("Q-38", problem, wanted, (end.finish, end.position, end.digest), fields="finish position digest")
