"""Sections 16.3, 16.7 and 16.8 at a leader: its voters and blocks, with the case releasing each verdict and vote."""

from __future__ import annotations

from dataclasses import replace

import trio

from conformance.live._kit.client import Stream, open_stream, quorum_session, resume_at
from conformance.live._kit.drafter import mock_drafter, silent
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.peer import Peer
from conformance.live._kit.quorum import (
    ANOTHER_PROFILE,
    LEADER_AND_VOTER,
    QUIET_S,
    AnyGroup,
    disconnect,
    error_of,
    followers,
    lock_voters,
    open_group,
    read_tokens,
    start_group,
    wait_for_enlist,
)
from conformance.live._kit.register import VOTING, live_case
from conformance.live._kit.sessions import NO_PROFILE
from conformance.live._kit.solo import WATCH_S
from conformance.live._kit.verifier import mock_verifier
from conformance.live._kit.voter import Log, mock_voter
from conformance.referee._vote_tally import members_of
from conformance.verdict import Failed
from dsdproto.registry import MAX_GROUP, DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Assign, Assigned, Close, End, Prepare, Wait

LEADER = Role.LEADER


async def _add_offline_peer(t: LiveHarness, *roles: Role) -> Peer:
    """Connect a node and disconnect it again, so that the leader remembers it as an offline peer."""
    peer = await t.connect(*roles)
    await peer.alive("H-2")
    await disconnect(peer)
    return peer


@live_case("leader/quorum-many-voters",
           "A leader picks its group from connected voters, preferring those that can lead", "Q-1", "Q-4",
           **VOTING)  # fmt: skip
async def many_voters(t: LiveHarness) -> None:
    await lock_voters(t)
    model = t.own_model()
    await t.connect(LEADER)
    leader_flags = [number in (3, 6) for number in range(MAX_GROUP + 1)]
    voters = [
        await mock_voter(t, model, connect={"roles": LEADER_AND_VOTER} if can_lead else {}) for can_lead in leader_flags
    ]
    await _add_offline_peer(t, *LEADER_AND_VOTER)
    await mock_verifier(t, model)
    stream = await open_stream(t, quorum_session(t, max_tokens=2))
    group = (await stream.start()).group
    can_lead_by_id = {mock.peer.identity.node_id: can_lead for mock, can_lead in zip(voters, leader_flags)}
    chosen_flags = [can_lead_by_id.get(node) for node in members_of(group or b"")[1:]]
    if None in chosen_flags:
        raise Failed("Q-4", "the commit group includes a node that is not a connected voter, although enough are")
    wanted = sorted(leader_flags, reverse=True)[: len(chosen_flags)]
    t.trial.expect("Q-4", "the commit group does not list leader-capable voters first", wanted, chosen_flags)
    await stream.finish()
    for enlist in (enlist for mock in voters for enlist in mock.enlists):
        t.trial.expect("Q-1", "ENLIST and OPENED name different groups", group, enlist.group)


@live_case("leader/quorum-lost-last",
           "Among lost voters, the most recently lost one that can lead is named, and enlisted " "when it reconnects",
           "Q-4", "Q-1", "Q-33", **VOTING)  # fmt: skip
async def lost_last(t: LiveHarness) -> None:
    """Only one voter is online, so the leader must complete the group with an offline one.

    It must skip the peers that disconnected later but cannot lead, no longer vote, or are online again.
    """
    await lock_voters(t)
    early, wanted, late = [await t.connect(*LEADER_AND_VOTER) for _ in range(3)]
    for peer in (early, late, wanted):
        await disconnect(peer)
    await _add_offline_peer(t, Role.VOTER)
    former_voter = (await _add_offline_peer(t, *LEADER_AND_VOTER)).identity
    await disconnect(await t.connect(LEADER, identity=former_voter))
    connected = await t.connect(*LEADER_AND_VOTER, identity=(await _add_offline_peer(t, *LEADER_AND_VOTER)).identity)
    await connected.alive("H-2")
    verifier, session = await mock_verifier(t, t.own_model(), allowed=0), quorum_session(t)
    stream = await open_stream(t, session, max_drafters=0)
    voter = await wait_for_enlist(t, connected, session, "Q-4")
    expected_ids = [peer.identity.node_id for peer in (connected, wanted)]
    t.trial.expect("Q-4", "the commit group has the wrong voters", expected_ids, members_of(voter.enlist.group)[1:3])
    await voter.report()  # Accept the ENLIST, with an empty log.
    await stream.start()
    verifier.allow(1)
    await voter.vote(await voter.wait_for_prepare(1, "Q-33"))
    await read_tokens(stream, 1)
    rejoined = await t.connect(*LEADER_AND_VOTER, identity=wanted.identity)
    rejoined_voter = await wait_for_enlist(t, rejoined, session, "Q-4")
    await rejoined_voter.report()
    await rejoined_voter.wait_for_prepare(1, "Q-33")


@live_case("leader/quorum-member-before-lost", "A connected voter is preferred to a lost one that can lead", "Q-4",
           **VOTING)  # fmt: skip
async def member_before_lost(t: LiveHarness) -> None:
    await lock_voters(t)
    await _add_offline_peer(t, *LEADER_AND_VOTER)
    await mock_verifier(t, t.own_model(), allowed=0)
    connected = {(await mock_voter(t, t.own_model())).peer.identity.node_id for _ in range(2)}
    opened = await (await open_stream(t, quorum_session(t))).start()
    if not connected <= set(members_of(opened.group or b"")):
        raise Failed("Q-4", "the leader omits a connected voter from the commit group (`group` in OPENED)")


@live_case("leader/quorum-majority-away", "A leader that knows enough voters but is linked to none refuses at once",
           "Q-4", **VOTING)  # fmt: skip
async def majority_away(t: LiveHarness) -> None:
    """A leader that wrongly accepted the session would start it with the voters that reconnect."""
    await lock_voters(t)
    gone = [await _add_offline_peer(t, *LEADER_AND_VOTER) for _ in range(2)]
    await mock_verifier(t, t.own_model())
    stream = await open_stream(t, quorum_session(t))
    await stream.peer.alive("H-2")
    for peer in gone:
        await mock_voter(t, t.own_model(), connect={"identity": peer.identity})
    await stream.peer.refused(stream.channel, "Q-4", ErrorCode.QUORUM_UNAVAILABLE)


@live_case("leader/quorum-own-voter", "The voter on the leader's own node behaves like any other", "Q-3", "Q-14",
           **VOTING)  # fmt: skip
async def own_voter(t: LiveHarness) -> None:
    """It must serve a resuming client, and refuse a competing leader while its own leader is alive."""
    await lock_voters(t)
    verifier, session = await mock_verifier(t, t.own_model(), allowed=0), quorum_session(t, max_tokens=2)
    peers = [await t.connect(*LEADER_AND_VOTER) for _ in range(2)]
    stream, one, other = await open_group(t, session, *peers)  # The client and two mock voters.
    verifier.allow(1)
    await one.vote(await one.wait_for_prepare(1, "Q-33"))
    await read_tokens(stream, 1)
    group = AnyGroup(t, session, one.peer.identity, other.peer.identity, stream.peer.peer_id, one.enlist.group)
    reader = await resume_at(stream.peer, group, session.prompt)
    await reader.started(0)
    await reader.read_to(session.tokens)
    view = members_of(group.ids).index(one.peer.identity.node_id)
    await one.peer.refused(await one.peer.open(group.enlist_of(view)), "Q-3", ErrorCode.LEADER_ALIVE)
    verifier.allow(2)
    await one.vote(await one.wait_for_prepare(2, "Q-33"))
    await stream.finish()
    await reader.read_to(session.tokens)
    await reader.ends(int(Finish.LENGTH))


# ---------------------------------------------------------------- contents of ENLIST


@live_case("leader/quorum-enlist-target", "ENLIST and OPENED name the target as the verifier's HELLO does", "Q-45",
           **VOTING)  # fmt: skip
async def enlist_target(t: LiveHarness) -> None:
    await lock_voters(t)
    model, peers = t.own_model(), [await t.connect(Role.VOTER) for _ in range(2)]
    for claimed, wanted in ((None, (model.profile, model.profile_text)), (NO_PROFILE, (NO_PROFILE, ""))):
        verifier = await mock_verifier(t, t.own_model(), allowed=0, profile=claimed)
        stream, voter, _ = await open_group(t, quorum_session(t, model=""), *peers)
        assert stream.opened is not None
        for name, message in (("ENLIST", voter.enlist), ("OPENED", stream.opened)):
            got = (message.model, message.profile, message.profile_text)
            problem = f"{name} misstates the verifier's model or `profile`"
            t.trial.expect("Q-45", problem, (model.name, *wanted), got, fields="model profile profile_text")
        await disconnect(verifier.peer)


@live_case("leader/quorum-enlist-allowances", "ENLIST passes on the limits of OPEN, even if the leader would use less",
           "Q-45", since="draft-4", **VOTING)  # fmt: skip
async def enlist_allowances(t: LiveHarness) -> None:
    await lock_voters(t)
    await mock_verifier(t, t.own_model(), allowed=0)
    peers = [await t.connect(Role.VOTER) for _ in range(2)]
    for allowed in ((1, await followers(t, 1)), (65535, await followers(t, 8))):
        _, voter, _ = await open_group(t, quorum_session(t), *peers, max_drafters=allowed[0], followers=allowed[1])
        got = (voter.enlist.max_drafters, voter.enlist.followers or None)
        problem = "ENLIST does not repeat OPEN's `max_drafters` and `followers` limits"
        t.trial.expect("Q-45", problem, allowed, got, fields="max_drafters followers")


@live_case("leader/quorum-assigned-otherwise", "Before OPENED too, a leader keeps to the profile that ENLIST named",
           "Q-45", **VOTING)  # fmt: skip
async def assigned_otherwise(t: LiveHarness) -> None:
    async def other_profile(assign: Assign) -> Assigned:
        await voters[0].until(lambda: bool(voters[0].enlists), "Q-30", "no ENLIST")
        return replace(mock.assigned(), profile=ANOTHER_PROFILE, profile_text="")

    await lock_voters(t)
    voters = [await mock_voter(t, t.own_model()) for _ in range(2)]
    mock = await mock_verifier(t, t.own_model(), take=other_profile)
    await open_stream(t, quorum_session(t))
    await mock.until(lambda: bool(mock.errors or mock.requests), "Q-45", "ASSIGNED with a wrong profile is not refused")
    t.trial.expect("Q-45", "the leader uses a verifier whose `profile` does not match ENLIST's", [], mock.requests)


# ---------------------------------------------------------------- when a leader resigns


@live_case("leader/quorum-voter-refuses", "A voter's refusal costs only its vote, except for VIEW_STALE", "Q-43",
           **VOTING)  # fmt: skip
async def voter_refuses(t: LiveHarness) -> None:
    await lock_voters(t)
    await mock_verifier(t, t.own_model())
    peers = [await t.connect(Role.VOTER) for _ in range(2)]
    enlist_errors = (ErrorCode.LEADER_ALIVE, ErrorCode.OVERLOADED, ErrorCode.SESSION_UNKNOWN)
    for code in (*enlist_errors, ErrorCode.LEDGER_MISMATCH, ErrorCode.COMPUTE_FAILED, 0x7FFE):
        stream, voter, other_voter = await start_group(t, quorum_session(t, max_tokens=1), *peers)
        if code not in enlist_errors:
            await voter.report()
            await voter.wait_for_prepare(1, "Q-33")
        await voter.say(error_of(code))
        await other_voter.report()
        await other_voter.vote(await other_voter.wait_for_prepare(1, "Q-43"))
        await stream.start()
        await stream.finish()


@live_case("leader/quorum-voter-given-up", "A voter that times out costs only its vote", "Q-43", waits=2.0, **VOTING)
async def voter_given_up(t: LiveHarness) -> None:
    await lock_voters(t)
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    stream, voter, silent = await start_group(t, quorum_session(t, max_tokens=1))
    await voter.report()
    await stream.start()
    await silent.peer.anything(silent.channel, "Q-44", "ERROR")
    voter.since = t.trial.elapsed  # The leader has not been waiting for this voter so far.
    verifier.allow(1)
    await voter.vote(await voter.wait_for_prepare(1, "Q-43"))
    await stream.finish()


@live_case("leader/quorum-resigns", "A leader that resigns notifies client, voters, verifier and drafter", "Q-43",
           "Q-40", "L-13", **VOTING)  # fmt: skip
async def resigns(t: LiveHarness) -> None:
    await lock_voters(t)
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    drafter = await mock_drafter(t, t.own_model().drafter(), silent)
    stream, voter, other_voter = await open_group(t, quorum_session(t), max_drafters=1)
    await voter.say(error_of(ErrorCode.VIEW_STALE))
    await stream.peer.refused(stream.channel, "Q-43", ErrorCode.VIEW_STALE)
    await other_voter.expect_dismiss(DismissReason.RESIGNED, "Q-43")
    verifier.allow(1)
    await verifier.until(lambda: bool(verifier.released), "Q-43", "no RELEASE from a leader that resigns")
    if drafter.seats:  # If the leader attached the drafter, it must also detach it.
        await drafter.until(lambda: drafter.seats[0].detached is not None, "Q-43", "no DETACH")


@live_case("leader/quorum-stale-at-once", "VIEW_STALE for the first ENLIST ends the session, with no takeover", "Q-43",
           **VOTING)  # fmt: skip
async def stale_at_once(t: LiveHarness) -> None:
    await lock_voters(t)
    await mock_verifier(t, t.own_model(), allowed=0)
    stream, voter, other_voter = await start_group(t, quorum_session(t))
    await voter.say(error_of(ErrorCode.VIEW_STALE))
    await other_voter.expect_dismiss(DismissReason.SESSION_ENDED, "Q-43")
    await stream.peer.refused(stream.channel, "Q-43", ErrorCode.VIEW_STALE)


# ---------------------------------------------------------------- blocks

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
    verifier = await mock_verifier(t, t.own_model(), allowed=0)  # Answers only the rounds that `allow` permits.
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
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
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
    verifier, session = await mock_verifier(t, t.own_model(), allowed=0), quorum_session(t)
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
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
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
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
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
    await mock_verifier(t, t.own_model(), allowed=1)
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
            await trio.sleep(WATCH_S)  # No message shows that the leader has the promises, which CLOSE could overtake.
        await stream.peer.send(Close(), stream.channel)
        for voter in voters:
            await voter.expect_dismiss(ENDED, "Q-38")
        end = await stream.peer.expect(End, stream.channel, "Q-38")
        wanted = (Finish.CLOSED, len(session.prompt), session.digest)
        problem = "END of an empty stream is incorrect"
        t.trial.expect("Q-38", problem, wanted, (end.finish, end.position, end.digest), fields="finish position digest")
