"""Leader cases for sections 16.3 and 16.8: how it picks a session's voters, what it sends them, and how it resigns."""

from __future__ import annotations

from dataclasses import replace

from conformance.live import hands as mocks
from conformance.live._quorum_stepping import (
    ANOTHER_PROFILE,
    LEADER_AND_VOTER,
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
from conformance.live._session_helpers import live_case
from conformance.live.cases_quorum import VOTING
from conformance.live.members import member
from conformance.live.peer import Peer
from conformance.live.sessions import NO_PROFILE
from conformance.live.streams import open_stream, quorum_session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.voting import resume_at
from conformance.referee._vote_tally import members_of
from conformance.verdict import Failed
from dsdproto.registry import MAX_GROUP, DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import Assign, Assigned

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
        await member(t, model, connect={"roles": LEADER_AND_VOTER} if can_lead else {}) for can_lead in leader_flags
    ]
    await _add_offline_peer(t, *LEADER_AND_VOTER)
    await mocks.verifier(t, model)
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
    verifier, session = await mocks.verifier(t, t.own_model(), allowed=0), quorum_session(t)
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
    await mocks.verifier(t, t.own_model(), allowed=0)
    connected = {(await member(t, t.own_model())).peer.identity.node_id for _ in range(2)}
    opened = await (await open_stream(t, quorum_session(t))).start()
    if not connected <= set(members_of(opened.group or b"")):
        raise Failed("Q-4", "the leader omits a connected voter from the commit group (`group` in OPENED)")


@live_case("leader/quorum-majority-away", "A leader that knows enough voters but is linked to none refuses at once",
           "Q-4", **VOTING)  # fmt: skip
async def majority_away(t: LiveHarness) -> None:
    """A leader that wrongly accepted the session would start it with the voters that reconnect."""
    await lock_voters(t)
    gone = [await _add_offline_peer(t, *LEADER_AND_VOTER) for _ in range(2)]
    await mocks.verifier(t, t.own_model())
    stream = await open_stream(t, quorum_session(t))
    await stream.peer.alive("H-2")
    for peer in gone:
        await member(t, t.own_model(), connect={"identity": peer.identity})
    await stream.peer.refused(stream.channel, "Q-4", ErrorCode.QUORUM_UNAVAILABLE)


@live_case("leader/quorum-own-voter", "The voter on the leader's own node behaves like any other", "Q-3", "Q-14",
           **VOTING)  # fmt: skip
async def own_voter(t: LiveHarness) -> None:
    """It must serve a resuming client, and refuse a competing leader while its own leader is alive."""
    await lock_voters(t)
    verifier, session = await mocks.verifier(t, t.own_model(), allowed=0), quorum_session(t, max_tokens=2)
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
        verifier = await mocks.verifier(t, t.own_model(), allowed=0, profile=claimed)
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
    await mocks.verifier(t, t.own_model(), allowed=0)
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
        await voters[0].until(lambda: bool(voters[0].enlists), "Q-30", "no ENLIST")  # type: ignore[misc]
        return replace(mock.assigned(), profile=ANOTHER_PROFILE, profile_text="")

    await lock_voters(t)
    voters = [await member(t, t.own_model()) for _ in range(2)]
    mock = await mocks.verifier(t, t.own_model(), take=other_profile)
    await open_stream(t, quorum_session(t))
    await mock.until(lambda: bool(mock.errors or mock.requests), "Q-45", "ASSIGNED with a wrong profile is not refused")
    t.trial.expect("Q-45", "the leader uses a verifier whose `profile` does not match ENLIST's", [], mock.requests)


# ---------------------------------------------------------------- when a leader resigns


@live_case("leader/quorum-voter-refuses", "A voter's refusal costs only its vote, except for VIEW_STALE", "Q-43",
           **VOTING)  # fmt: skip
async def voter_refuses(t: LiveHarness) -> None:
    await lock_voters(t)
    await mocks.verifier(t, t.own_model())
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
    verifier = await mocks.verifier(t, t.own_model(), allowed=0)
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
    verifier = await mocks.verifier(t, t.own_model(), allowed=0)
    drafter = await mocks.drafter(t, t.own_model().drafter(), mocks.silent)
    stream, voter, other_voter = await open_group(t, quorum_session(t), max_drafters=1)
    await voter.say(error_of(ErrorCode.VIEW_STALE))
    await stream.peer.refused(stream.channel, "Q-43", ErrorCode.VIEW_STALE)
    await other_voter.expect_dismiss(DismissReason.RESIGNED, "Q-43")
    verifier.allow(1)
    await verifier.until(lambda: bool(verifier.released), "Q-43", "no RELEASE from a leader that resigns")
    if drafter.seats:  # If the leader attached the drafter, it must also detach it.
        await drafter.until(lambda: drafter.seats[0].detached is not None, "Q-43", "no DETACH")  # type: ignore[misc]


@live_case("leader/quorum-stale-at-once", "VIEW_STALE for the first ENLIST ends the session, with no takeover", "Q-43",
           **VOTING)  # fmt: skip
async def stale_at_once(t: LiveHarness) -> None:
    await lock_voters(t)
    await mocks.verifier(t, t.own_model(), allowed=0)
    stream, voter, other_voter = await start_group(t, quorum_session(t))
    await voter.say(error_of(ErrorCode.VIEW_STALE))
    await other_voter.expect_dismiss(DismissReason.SESSION_ENDED, "Q-43")
    await stream.peer.refused(stream.channel, "Q-43", ErrorCode.VIEW_STALE)
