"""Cases for a follower (clauses V-14, V-15): a standby verifier that tracks a session and then takes it over.

The suite plays the leader.
"""

from __future__ import annotations

from dataclasses import replace

from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.cases_verifier import decode
from conformance.live.cases_verifier_refusals import assign_of
from conformance.live.peer import Peer, described
from conformance.live.sessions import Session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.verifying import Assignment, assign, check_assigned
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Assigned, Error, Follow, Followed, Verdict

FEATURES = (1, 3, 5, int(Feature.FOLLOWERS))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
NEEDS = ("FOLLOWERS",)  # Features that the node must support.


async def follow(peer: Peer, session: Session) -> Assignment:
    """Send ASSIGN with `follow` 1. Raise Unsupported if the verifier has no capacity for it, which is legal."""
    channel = await peer.open(assign_of(session, follow=1))
    arrival = await peer.anything(channel, "V-14", "ASSIGNED")
    answer = arrival.message
    if isinstance(answer, Error) and answer.code == ErrorCode.OVERLOADED:
        raise Unsupported("the verifier has no capacity to be a standby for a session (V-9)")
    if not isinstance(answer, Assigned):
        raise Failed("V-14", "wrong answer to an ASSIGN for standby (`follow` 1)", "ASSIGNED", described(answer))
    check_assigned(answer, session)
    await expect_followed(peer, channel, session.position)
    return Assignment(peer, channel, session, answer)


async def expect_followed(peer: Peer, channel: int, position: int) -> None:
    got = await peer.expect(Followed, channel, "V-15")
    if (got.position, got.differs) != (position, None):
        text = "a standby verifier's FOLLOWED has the wrong position, or reports correct tokens as a mismatch"
        raise Failed("V-15", text, (position, None), (got.position, got.differs), fields="position differs")


def next_follow(work: Assignment, count: int) -> Follow:
    """Return FOLLOW with the stream's next ``count`` tokens, and advance the session past them."""
    session = work.session
    message = Follow(position=session.position, base=session.short, tokens=session.ahead(count))
    session.extend(message.tokens)
    return message


@live_case("verifier/follow", "A follower tracks the stream, and continues it on VERIFY", "V-14", "V-15", "V-4",
           needs=NEEDS)  # fmt: skip
async def follower_continues_stream(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    work = await follow(peer, await t.session(max_tokens=30))
    for count in (1, 5, 9):
        await peer.send(next_follow(work, count), work.channel)
        await expect_followed(peer, work.channel, work.session.position)
    await work.ask(work.session.ahead(2))  # Run one VERIFY round and check its verdict.
    await decode(work)


@live_case("verifier/follow-and-verify-at-once",
           "VERIFY pipelined after FOLLOW: the verdict covers the whole prefix, and FOLLOWED is optional", "V-14",
           "V-15", "S-17", needs=NEEDS)  # fmt: skip
async def follow_and_verify(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    for _ in range(4):
        work = await follow(peer, await t.session(max_tokens=40))
        frame = encode_message(work.channel, next_follow(work, 20))
        await peer.raw(frame + encode_message(work.channel, work.request()), "FOLLOW and VERIFY in one write")
        arrival = await peer.anything(work.channel, "V-14", "VERDICT")
        if isinstance(arrival.message, Followed):  # The follower finished before it saw the VERIFY.
            arrival = await peer.anything(work.channel, "V-14", "VERDICT")
        if not isinstance(arrival.message, Verdict):
            raise Failed("V-14", "VERIFY after FOLLOW is not answered", "VERDICT", described(arrival.message))
        expected = work.session.walk(())
        got = arrival.message
        reason = "VERDICT's digest does not cover the tokens sent in FOLLOW"
        t.trial.expect("V-14", reason, expected.digest[:16], got.digest)
        work.session.extend(expected.tokens)
        work.round += 1
        await work.ask()


@live_case("verifier/follow-again", "Round numbers continue when a verifier follows and then verifies again", "V-14",
           "V-2", needs=NEEDS)  # fmt: skip
async def follow_again(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    work = await assign(peer, await t.session(max_tokens=40))
    for count in (1, 6):
        await work.ask(work.session.ahead(1))
        await work.ask()
        await peer.send(next_follow(work, count), work.channel)
        await expect_followed(peer, work.channel, work.session.position)
    await decode(work)


async def _refuse_follow(t: LiveHarness, row: Refusal) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    bystander = await assign(peer, await t.session())
    work = await follow(peer, await t.session(max_tokens=8))
    await peer.send(row.invalid(work), work.channel, "violates V-14")
    await peer.refused(work.channel, "V-14", *row.codes)
    await bystander.ask(bystander.session.ahead(2))


def _valid_follow(work: Assignment, count: int = 2) -> Follow:
    return Follow(position=work.session.position, base=work.session.short, tokens=work.session.ahead(count))


PREFIX, ADVANCE = ErrorCode.PREFIX_UNKNOWN, ErrorCode.ADVANCE_INVALID


refusals(_refuse_follow, "verifier/follow-", also="E-3", needs=NEEDS, bracket=True, rows=[
    Refusal("other-base", "FOLLOW from another prefix is refused", "V-14",
            lambda w: replace(_valid_follow(w), base=bytes(16)), PREFIX),
    Refusal("other-position", "FOLLOW with the right digest at another position is refused", "V-14",
            lambda w: replace(_valid_follow(w), position=w.session.position + 1), PREFIX),
    Refusal("token-outside", "FOLLOW with a token outside the vocabulary is refused", "V-14",
            lambda w: replace(_valid_follow(w), tokens=(4, w.session.contract.vocabulary_size)), ADVANCE),
    Refusal("to-the-end", "FOLLOW up to the end of the stream is refused", "V-14", lambda w: _valid_follow(w, 8),
            ADVANCE),
])  # fmt: skip


@live_case("verifier/follow-without-feature", "Without FOLLOWERS, FOLLOW is an unknown even type", "C-17", "R-1",
           needs=NEEDS, bracket=True)  # fmt: skip
async def follow_without_feature(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES[:3])
    work = await assign(peer, await t.session(max_tokens=8))
    # Deliberately invalid, so exempt from the suite's own checks.
    await peer.send(_valid_follow(work), work.channel, "without its feature", wild=True)
    await peer.refused(0, "C-17", ErrorCode.MESSAGE_UNKNOWN)


@live_case("verifier/assign-follow-without-feature", "Without FOLLOWERS, `follow` is refused", "C-10", needs=NEEDS,
           bracket=True)  # fmt: skip
async def assign_follow_without_feature(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES[:3])
    channel = await peer.open(assign_of(await t.session(), follow=1), wild=True)
    await peer.refused(channel, "C-10", ErrorCode.MESSAGE_INVALID)


@live_case("verifier/follow-after-finish", "FOLLOW after the last VERDICT is refused", "V-14", "V-1", needs=NEEDS,
           since="draft-6")  # fmt: skip
async def follow_after_finish(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    work = await assign(peer, await t.session(max_tokens=1))
    await work.ask()
    await peer.send(Follow(position=work.session.position, base=work.session.short, tokens=(4,)), work.channel)
    # The token is also beyond max_tokens, so either code applies (E-9).
    await peer.refused(work.channel, "V-14", ErrorCode.MESSAGE_UNEXPECTED, ADVANCE)
