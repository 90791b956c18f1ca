"""Cases for sections 16.7 and 16.8: when a node takes over a session, from which log, and with which target.

As in Paxos, a new leader asks the voters for a promise and their logs (ENLIST, answered by ENLISTED). It adopts the
log with the highest (view, block height).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import trio

from conformance.live._kit.client import ResumedClient, quorum_session, resume
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.voting import Group, LeaderChannel, make_group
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
    send_together,
    wait_for_enlist,
)
from conformance.live._kit.recovery import TAKEOVER_TIMEOUT_S
from conformance.live._kit.register import VOTING, live_case
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import (
    FOLLOWER_FEATURES,
    FOLLOWER_NEEDS,
    SLOW_FORWARD_US,
    MockVerifier,
    mock_verifier,
)
from conformance.live._kit.voter import VOTER_TIMEOUT_S, Log, MockVoter
from conformance.verdict import Failed, Inconclusive
from dsdproto.prefix import PrefixChain
from dsdproto.registry import DismissReason, ErrorCode, Finish, Role
from dsdproto.wire.messages import MAX_PROMPT, Commit, Dismiss, Enlist, Enlisted, Error, Prepare, Verdict, Verify, Vote

VOTER = Role.VOTER
RESIGNED, CLOSED = DismissReason.RESIGNED, int(Finish.CLOSED)
COMMITTED_TOKENS = (5, 6)
"""The first block, which is committed. Like the others here, it differs from the target's tokens. That exposes a leader
that recomputes tokens instead of adopting them."""
# Voter logs as (view, height, tokens): only the committed block, and that plus an uncommitted one.
FIRST = Log(0, 1, COMMITTED_TOKENS, committed=2)
LONGER = Log(0, 2, (*COMMITTED_TOKENS, 7, 8), committed=2)
SMALLEST_MAX_PAYLOAD = 1 << 16
TAKEOVER_ATTEMPTS = 3


@dataclass
class TakeoverSetup:
    """A session whose leader is about to resign. The node under test is member 1, and ``peers`` are the others."""

    t: LiveHarness
    group: Group
    peers: list[Peer]
    leading: LeaderChannel  # The outgoing mock leader's channel to the node's voter.

    async def resign(self) -> list[MockVoter]:
        """Resign, and wait until the node under test has sent ENLIST for its view to all other members."""
        # On a busy machine, the node may already have tried to take over between two views of the setup.
        received = [arrival.message for peer in self.peers for arrival in peer.arrivals]
        stale = {each.view for each in received if isinstance(each, Enlist) and each.view < self.leading.view}
        await self.leading.dismiss(RESIGNED)
        session = self.group.session
        last = await wait_for_enlist(self.t, self.peers[-1], session, "Q-41", within=TAKEOVER_TIMEOUT_S, skip=stale)
        return [*[await wait_for_enlist(self.t, peer, session, "Q-30", skip=stale) for peer in self.peers[:-1]], last]

    async def reader(self) -> ResumedClient:
        """Return a resumed client that has read the first block."""
        reader = await resume(self.t, self.group, self.group.session.prompt + COMMITTED_TOKENS)
        await reader.started()
        return reader


async def prepare_takeover(
    t: LiveHarness, own: Log = LONGER, *, promised: int = 0, size: int = 3, **contract: Any
) -> TakeoverSetup:
    """Give the node's voter the log ``own`` and a promise for view ``promised``. `allowed=` adds fields to ENLIST."""
    await lock_voters(t)
    enlist_fields = contract.pop("allowed", {})
    base = replace(await make_group(t), session=quorum_session(t, max_tokens=4000, **contract))
    others = [base.first, base.last, *(t.identity("member") for _ in range(size - 3))]
    members = base.ids + b"".join(each.node_id for each in others[2:])
    group = AnyGroup(t, base.session, base.first, base.last, base.testee, members)
    peers = [await t.connect(*LEADER_AND_VOTER, identity=each, name="member") for each in others]
    for peer in peers:
        await peer.alive("H-2")
    leader = await group.lead(peer=peers[0], **enlist_fields)
    await leader.prepare(group.session.prompt, COMMITTED_TOKENS)
    await leader.commit()
    for view in (0, promised) if promised else (0,):
        if view:
            await leader.dismiss(RESIGNED)
            await leader.peer.alive("H-2")
            leader = await group.lead(view, peer=peers[view % 3 // 2], **enlist_fields)  # Members lead round-robin.
        if view == own.view and own.height > 1:
            leader.height = own.height - 1
            await leader.prepare(
                group.session.prompt + COMMITTED_TOKENS, own.tokens[len(COMMITTED_TOKENS) :], own.finish
            )
    return TakeoverSetup(t, group, peers, leader)


# ---------------------------------------------------------------- the best log


def _adoption_case(name: str, title: str, own: Log, other: Log, promised: int = 0) -> None:
    """Register a case in which the node takes over with log ``own``, receives ``other``, and must adopt the better."""
    best = max(own, other, key=lambda log: (log.view, log.height))

    @live_case(f"voter/takeover-{name}", title, "Q-31", "Q-32", "Q-33", "Q-34", "Q-2", "Q-30", "Q-1", **VOTING)
    async def check(t: LiveHarness) -> None:
        setup = await prepare_takeover(t, own, promised=promised)
        verifier = await mock_verifier(t, t.own_model(), allowed=0)
        session, reader = setup.group.session, await setup.reader()
        voter = next(each for each in await setup.resign() if each.peer is not setup.leading.peer)
        await voter.report(other)
        log, height, base = session.prompt + best.tokens, best.height, len(session.prompt) + other.committed

        async def next_block(reason: str) -> None:
            block = await voter.expect(Prepare, "Q-32")
            got = (block.height, block.position, block.tokens, block.finish)
            t.trial.expect(
                "Q-32", reason, (height + 1, base, log[base:], best.finish), got, fields="height position tokens finish"
            )
            await reader.peer.silent(reader.channel, "Q-34", QUIET_S)
            await voter.vote(block)
            await reader.read_to(log)

        if len(log) > voter.enlist.committed or best.finish is not None:
            await next_block("the first block does not match the best log")
            height, base = height + 1, len(log)
        if best.finish is not None:
            await reader.ends(best.finish)
            return
        verifier.allow(1)
        log += (session.say(log),)  # The target's next token.
        await next_block("the first new block does not follow the best log")


_adoption_case(
    "own-later-view", "The leader's own log wins if its view is later, even against a longer and higher one",
    Log(2, 2, (*COMMITTED_TOKENS, 7)), Log(0, 5, (*COMMITTED_TOKENS, 8, 9, 10, 11), committed=2), promised=2,
)  # fmt: skip
_adoption_case(
    "other-later-view", "A long log of a later view replaces the leader's own longer, finished log",
    Log(0, 4, (*COMMITTED_TOKENS, *[7] * 1200), CLOSED), Log(3, 2, (*COMMITTED_TOKENS, *[8] * 1100)), promised=3,
)  # fmt: skip
_adoption_case("same-log", "A block that a majority reports is still voted on again", LONGER, LONGER)
_adoption_case(
    "finish-alone", "An end without tokens is proposed again", FIRST, replace(FIRST, height=2, finish=CLOSED)
)
_adoption_case("nothing-new", "With nothing to adopt, a lagging voter waits for the first new block", FIRST, Log())


def _resignation_case(name: str, title: str, clause: str, answer: Callable[[MockVoter], Enlisted | Error]) -> None:
    @live_case(f"voter/takeover-{name}", title, *dict.fromkeys((clause, "Q-43")), **VOTING)
    async def check(t: LiveHarness) -> None:
        setup = await prepare_takeover(t)
        await mock_verifier(t, t.own_model(), allowed=0)
        honest, other = await setup.resign()
        response = answer(other)
        await other.say(response)
        if isinstance(response, Enlisted):
            error = await other.expect(Error, clause)
            t.trial.expect_code(clause, "ENLISTED is refused with the wrong code", ErrorCode.LEDGER_MISMATCH, error)
        await honest.report(LONGER)  # A leader that failed to resign would continue with this.
        await honest.expect_dismiss(RESIGNED, clause)


_BEST = Log(0, 3, (*COMMITTED_TOKENS, 7, 8, 9), committed=2)
_resignation_case(
    "false-digest", "The best ENLISTED has a digest that does not match its tokens: the leader resigns", "Q-31",
    lambda voter: voter.report_of(_BEST, digest=bytes(32)),
)  # fmt: skip
_resignation_case(
    "false-position", "The best ENLISTED has a position that does not match its tokens: the leader resigns", "Q-31",
    lambda voter: voter.report_of(_BEST, position=len(voter.enlist.contract.prompt) + len(_BEST.tokens) + 1),
)  # fmt: skip
_resignation_case(
    "committed-beyond", "An ENLISTED claims one more committed token than the best log has: the leader resigns",
    "Q-31", lambda voter: voter.report_of(replace(_BEST, height=1, committed=5)),
)  # fmt: skip
_resignation_case(
    "stale", "VIEW_STALE in answer to ENLIST: the leader resigns, though it could have a majority", "Q-43",
    lambda voter: error_of(ErrorCode.VIEW_STALE),
)  # fmt: skip


def _discarded_report_case(name: str, title: str, *, late: bool) -> None:
    @live_case(f"voter/takeover-{name}", title, "Q-31", **VOTING)
    async def check(t: LiveHarness) -> None:
        t.trial.referee.mocks.allow("Q-17")  # The absurd report violates this clause on purpose.
        setup = await prepare_takeover(t)
        await mock_verifier(t, t.own_model(), allowed=0)
        reader = await setup.reader()
        honest, other = await setup.resign()
        if not late:
            await other.report(replace(_BEST, committed=6))
            await other.expect(Error, "Q-31")
        await honest.report(replace(LONGER, committed=4))
        block = await honest.expect(Prepare, "Q-31")
        if late:
            await other.report(replace(_BEST, committed=5))
            await other.expect(Error, "Q-31")
        await honest.vote(block)
        await honest.wait_for_commit(block.height, "Q-31")
        await reader.read_to(setup.group.session.prompt + LONGER.tokens)


_discarded_report_case("absurd-report", "An ENLISTED that claims more committed than it holds is discarded", late=False)
_discarded_report_case(
    "late-report", "A late ENLISTED that claims more committed than was adopted is discarded", late=True
)


# ---------------------------------------------------------------- majorities


@live_case("voter/takeover-old-vote", "A VOTE from the previous view commits nothing", "Q-34", **VOTING)
async def old_vote(t: LiveHarness) -> None:
    t.trial.referee.mocks.allow("Q-24")  # The mocks violate this clause on purpose.
    setup = await prepare_takeover(t)
    await mock_verifier(t, t.own_model(), allowed=0)
    reader = await setup.reader()
    _, voter = await setup.resign()
    await voter.report(LONGER)
    block = await voter.expect(Prepare, "Q-32")
    await voter.say(Vote(view=0, height=block.height, digest=block.digest))
    await reader.peer.silent(reader.channel, "Q-34", QUIET_S)


@live_case("voter/takeover-of-five",
           "Of five voters three have to promise, and three to vote; a vote outlives its channel", "Q-30", "Q-34",
           **VOTING)  # fmt: skip
async def of_five(t: LiveHarness) -> None:
    setup = await prepare_takeover(t, size=5)
    await mock_verifier(t, t.own_model(), allowed=0)
    reader = await setup.reader()
    spare, one, other, _ = await setup.resign()
    await one.report(LONGER)
    await one.peer.silent(one.channel, "Q-30", QUIET_S)
    await other.report(LONGER)
    block = await other.expect(Prepare, "Q-30")
    await spare.report(LONGER)
    await one.vote(await one.expect(Prepare, "Q-33"))
    await disconnect(one.peer)
    one = await wait_for_enlist(
        t, await t.connect(*LEADER_AND_VOTER, identity=one.peer.identity), setup.group.session, "Q-44"
    )
    await one.report(replace(LONGER, view=block.view, height=block.height))
    await one.vote(await one.expect(Prepare, "Q-33"))
    await reader.peer.silent(reader.channel, "Q-34", QUIET_S)
    await disconnect(one.peer)
    await other.vote(block)
    await other.wait_for_commit(block.height, "Q-34")


@live_case("voter/takeover-unsupported",
           "A node without a majority accepts its old leader again and gives up its own view", "Q-30", "Q-43",
           **VOTING)  # fmt: skip
async def unsupported(t: LiveHarness) -> None:
    setup = await prepare_takeover(t, size=5)
    await mock_verifier(t, t.own_model(), allowed=0)
    _, one, *others = await setup.resign()
    await one.report(LONGER)
    channel = await setup.leading.peer.open(setup.group.enlist_of(0))
    await setup.leading.peer.expect(Enlisted, channel, "Q-30")
    for other in others:
        await other.report(LONGER)
    await one.expect_dismiss(RESIGNED, "Q-43")  # The node's own voter has a leader, so it refuses.


@live_case("voter/takeover-after-resigning", "A leader that resigned discards the session", "Q-43", **VOTING)
async def after_resigning(t: LiveHarness) -> None:
    """A node that took over once does so again, unless its leader role still holds the session."""
    setup = await prepare_takeover(t)
    await mock_verifier(t, t.own_model(), allowed=0)
    old, voter = await setup.resign()
    await voter.say(error_of(ErrorCode.VIEW_STALE))
    await old.expect_dismiss(RESIGNED, "Q-43")
    setup.leading = await setup.group.lead(3, peer=setup.peers[0])
    await setup.leading.prepare(setup.group.session.prompt + LONGER.tokens, ())
    await setup.leading.dismiss(RESIGNED)
    await wait_for_enlist(t, setup.peers[1], setup.group.session, "Q-43", within=TAKEOVER_TIMEOUT_S)


@live_case("voter/takeover-workers-wait", "Verifier and drafters get a session only after a log is adopted", "Q-30",
           since="draft-2", **VOTING)  # fmt: skip
async def workers_wait(t: LiveHarness) -> None:
    setup = await prepare_takeover(t, allowed={"max_drafters": 2})
    model = t.own_model()
    verifier = await mock_verifier(t, t.own_model(), allowed=0)
    drafters = [await t.connect(Role.DRAFTER, models=(model.drafter().offer(),))]
    await setup.resign()
    drafters.append(await t.connect(Role.DRAFTER, models=(model.drafter().offer(),)))
    for peer in (*drafters, verifier.peer):
        await peer.alive("H-2")
        if peer.channels.open:
            raise Failed("Q-30", f"the new leader gives {peer.name} the session before any voter has accepted it")


# ---------------------------------------------------------------- data that does not fit in a message


async def _write_finished_log(t: LiveHarness, lengths: tuple[int, ...], **contract: Any) -> tuple[Group, LeaderChannel]:
    """Give the node a finished log with blocks of these lengths. All but the last are committed."""
    await lock_voters(t)
    group = await make_group(t, max_tokens=sum(lengths), **contract)
    leader = await group.lead(peer=await group.link(0, *LEADER_AND_VOTER))
    position, digest = group.session.position, group.session.digest
    for height, count in enumerate(lengths, 1):  # Extend the digest incrementally, because blocks may be long.
        tokens, finish = (5,) * count, int(Finish.LENGTH) if height == len(lengths) else None
        end = PrefixChain(digest, tokens).digest
        block = Prepare(view=0, height=height, position=position, base=digest, tokens=tokens, digest=end, finish=finish)
        await leader.peer.send(block, leader.channel)
        await leader.voted(block)
        position, digest = position + count, end
        if finish is None:
            await leader.peer.send(Commit(view=0, height=height, position=position, digest=digest), leader.channel)
    return group, leader


@live_case("voter/takeover-long-prompt", "A member whose max_payload is too small for ENLIST is left out", "Q-33",
           "F-2", **VOTING)  # fmt: skip
async def long_prompt(t: LiveHarness) -> None:
    prompt = (5,) * (SMALLEST_MAX_PAYLOAD // 3)
    group, leader = await _write_finished_log(t, (1,), prompt=prompt)
    small = await t.connect(VOTER, identity=group.last, max_payload=SMALLEST_MAX_PAYLOAD)
    await small.alive("H-2")
    await leader.dismiss(RESIGNED)
    voter = await wait_for_enlist(t, leader.peer, group.session, "Q-41", within=TAKEOVER_TIMEOUT_S)
    await voter.report()
    await voter.vote(await voter.expect(Prepare, "Q-33"))
    await voter.expect_dismiss(DismissReason.SESSION_ENDED, "Q-33")
    await small.alive("Q-33")
    t.trial.expect("Q-33", "the leader opens a channel for an ENLIST over the voter's max_payload", False, small.unread)


async def _enlisted_in_time(t: LiveHarness, peer: Peer, session: Session) -> MockVoter:
    """Answer ENLIST until a takeover outlasts the leader's own timers, and return that voter.

    A leader may start its timers before it reads a long log. On a busy machine they then expire right after ENLIST,
    however fast the voter is. The leader gives up (clauses Q-43, Q-44) and tries again (clause Q-42).
    """
    for _ in range(TAKEOVER_ATTEMPTS):
        began = t.trial.elapsed
        voter = await wait_for_enlist(t, peer, session, "Q-41", within=TAKEOVER_TIMEOUT_S)
        await voter.report()
        arrival = await peer.anything(voter.channel, "Q-33", "ERROR")
        answer = arrival.message
        gave_up = isinstance(answer, Dismiss) or (isinstance(answer, Error) and answer.code == ErrorCode.COMPUTE_FAILED)
        if not (gave_up and voter.waited < VOTER_TIMEOUT_S < t.trial.elapsed - began):
            peer.put_back(arrival)
            return voter
    raise Inconclusive(f"the new leader timed out while reading its log in all {TAKEOVER_ATTEMPTS} takeovers")


@live_case("voter/takeover-long-log", "A member that lacks more tokens than fit in a PREPARE gets CONTEXT_TOO_LONG",
           "Q-33", since="draft-4", **VOTING)  # fmt: skip
async def long_log(t: LiveHarness) -> None:
    group, leader = await _write_finished_log(t, (*[MAX_PROMPT // 16] * 16, 1))
    await leader.dismiss(RESIGNED)
    voter = await _enlisted_in_time(t, leader.peer, group.session)
    error = await voter.expect(Error, "Q-33")
    t.trial.expect_code("Q-33", "wrong ERROR code for a token log too long to send", ErrorCode.CONTEXT_TOO_LONG, error)


# ---------------------------------------------------------------- the target


@live_case("voter/takeover-same-model", "A later view keeps the model, and announces its own profile", "Q-45", **VOTING)
async def same_model(t: LiveHarness) -> None:
    """The contract names no model, and a verifier of another model claims the previous view's profile."""
    setup, model = await prepare_takeover(t, model=""), t.own_model()
    await mock_verifier(t, replace(model, s=model.s + 1), profile=model.profile)
    await mock_verifier(t, t.own_model(), allowed=0, profile=ANOTHER_PROFILE)
    _, voter = await setup.resign()
    wanted, enlist = (model.name, ANOTHER_PROFILE, ""), voter.enlist
    got = (enlist.model, enlist.profile, enlist.profile_text)
    t.trial.expect("Q-45", "wrong ENLIST model or profile", wanted, got, fields="model profile profile_text")
    await voter.report(LONGER)
    await voter.expect(Prepare, "Q-32")
    opened = (await setup.reader()).opened
    assert opened is not None
    got = (opened.model, opened.profile, opened.profile_text)
    t.trial.expect("Q-45", "wrong OPENED model or profile", wanted, got, fields="model profile profile_text")


@live_case("voter/takeover-keeps-profile", "A later view prefers the previous view's profile, and then keeps to it",
           "Q-45", **VOTING)  # fmt: skip
async def keeps_profile(t: LiveHarness) -> None:
    setup, model = await prepare_takeover(t), t.own_model()
    before, same, after = [
        await mock_verifier(t, model, allowed=0, profile=each) for each in (ANOTHER_PROFILE, None, ANOTHER_PROFILE)
    ]
    _, voter = await setup.resign()
    t.trial.expect("Q-45", "a takeover changed the model's numeric profile", model.profile, voter.enlist.profile)
    await disconnect(same.peer)
    await voter.report(LONGER)
    await voter.peer.anything(voter.channel, "Q-32", "PREPARE or DISMISS")
    await trio.sleep(QUIET_S)
    for other in (before, after):
        await other.peer.alive("H-2")
        t.trial.expect("Q-45", "the new leader sends VERIFY to a verifier with other numerics", [], other.requests)


@live_case("voter/takeover-carries-on", "ENLIST of a later view allows as many drafters and followers as the first",
           "Q-45", since="draft-4", **VOTING)  # fmt: skip
async def limits_carry_over(t: LiveHarness) -> None:
    max_followers = await followers(t, 8)
    setup = await prepare_takeover(t, allowed={"max_drafters": 65535, "followers": max_followers})
    await mock_verifier(t, t.own_model(), allowed=0)
    enlist = (await setup.resign())[0].enlist
    got = (enlist.max_drafters, enlist.followers or None)
    problem = "the new leader's ENLIST changes `max_drafters` or `followers`"
    t.trial.expect("Q-45", problem, (65535, max_followers), got, fields="max_drafters followers")


@live_case("voter/takeover-without-followers", "The client allowed no follower: the next leader has none either",
           "Q-45", "L-16", needs=FOLLOWER_NEEDS, since="draft-3", **VOTING)  # fmt: skip
async def without_followers(t: LiveHarness) -> None:
    async def slow(mock: MockVerifier, channel: int, _: Session, request: Verify, verdict: Verdict) -> Verdict:
        return replace(verdict, compute_us=SLOW_FORWARD_US)  # so that followers would be worth having

    setup = await prepare_takeover(t, prompt=(5,) * 60)
    verifiers = [
        await mock_verifier(t, t.own_model(), twist=slow, connect={"features": FOLLOWER_FEATURES}) for _ in range(3)
    ]
    _, voter = await setup.resign()
    await voter.report(LONGER)
    for _ in range(4):
        await voter.vote(await voter.expect(Prepare, "Q-33"))
    busy = [mock.peer.name for mock in verifiers if mock.peer.channels.open]
    if len(busy) > 2:  # its verifier, and one to which the session may be moving
        raise Failed("Q-45", "more verifiers are assigned the session than its client allowed", "two at most", busy)


# ---------------------------------------------------------------- suspicion


@live_case("voter/suspects", "A voter suspects whenever it loses its leader, and only then", "Q-40", **VOTING)
async def suspects(t: LiveHarness) -> None:
    """Failure detection is visible only as a takeover, which is a SHOULD, so sessions are compared with each other."""
    t.trial.referee.mocks.allow("Q-39")
    await lock_voters(t)
    await mock_verifier(t, t.own_model(), allowed=0)
    first, last = await t.connect(Role.LEADER), await t.connect(*LEADER_AND_VOTER)
    healthy: dict[bytes, str] = {}
    lost: dict[bytes, str] = {}

    async def lead_session(
        kind: dict[bytes, str], how: str, blocks: int = 1, finish: int | None = None, peer: Peer = first, view: int = 0
    ) -> LeaderChannel:
        group = replace(await make_group(t), first=peer.identity, last=last.identity)
        kind[group.session.id] = how
        leader = await group.lead(view, peer=peer)
        if blocks:
            await leader.prepare(group.session.prompt, COMMITTED_TOKENS, finish)
        return leader

    # Start the sessions that must cause no suspicion first, so that their timers expire before the others'.
    await lead_session(healthy, "while its leader is connected")
    leader = await lead_session(healthy, "when the end is committed", finish=CLOSED)
    await leader.commit()
    await leader.dismiss(RESIGNED)
    leader = await lead_session(healthy, "after it has accepted an ENLIST")
    channel = first.channel()
    await send_together(first, (leader.channel, Dismiss(reason=RESIGNED)), (channel, leader.group.enlist_of(3)))
    leader = await lead_session(healthy, "when a newer channel has replaced its leader's")
    await leader.group.lead(peer=first)
    leader = await lead_session(healthy, "when it has refused a rival of its leader")
    await last.refused(await last.open(leader.group.enlist_of(2)), "Q-14", ErrorCode.LEADER_ALIVE)
    await (await lead_session(healthy, "in a session that was never founded", blocks=0)).dismiss(
        DismissReason.SESSION_ENDED
    )

    await (await lead_session(lost, "after the loss of the link", peer=await t.connect(Role.LEADER))).peer.hang_up()
    await (await lead_session(lost, "after RESIGNED")).dismiss(RESIGNED)
    await (await lead_session(lost, "after RESIGNED without a block", blocks=0)).dismiss(RESIGNED)
    await (await lead_session(lost, "after RESIGNED following an uncommitted end", finish=CLOSED)).dismiss(RESIGNED)
    await (await lead_session(lost, "after SESSION_ENDED without a committed end")).dismiss(DismissReason.SESSION_ENDED)
    await first.send(
        error_of(ErrorCode.COMPUTE_FAILED), (await lead_session(lost, "after an ERROR from its leader")).channel
    )
    leader = await lead_session(lost, "after an ERROR of its own")
    await first.send(leader.commit_of(digest=bytes(32)), leader.channel)
    leader = await lead_session(lost, "after an ENLIST that it has refused", view=3)
    await leader.dismiss(RESIGNED)
    await first.open(leader.group.enlist_of(0))

    _, enlist = await last.opening(
        Enlist, "Q-41", lambda each: each.session in healthy | lost, within=TAKEOVER_TIMEOUT_S
    )
    with trio.move_on_after(t.trial.seconds(TAKEOVER_TIMEOUT_S)):
        while True:
            if enlist.session in healthy:
                raise Failed("Q-40", f"a voter wrongly suspects leader failure {healthy[enlist.session]}")
            lost.pop(enlist.session, None)
            if not lost or (opened := await last.next_opening(Enlist)) is None:
                break
            enlist = opened[1]
    if lost:
        raise Failed("Q-40", f"a voter does not suspect leader failure {' or '.join(lost.values())}", timed=True)
