"""Cases for followers, the standby verifiers that track a session, and for audits (spec/followers.md)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import trio

from conformance.case import ALONE
from conformance.live._kit.client import Stream, open_stream, solo_session
from conformance.live._kit.harness import LiveHarness
from conformance.live._kit.leader.verifying import (
    Assignment,
    assign,
    assign_of,
    check_assigned,
    decode,
    expect_followed,
    next_follow,
)
from conformance.live._kit.peer import Peer, described
from conformance.live._kit.refusals import Refusal, refusals
from conformance.live._kit.register import live_case
from conformance.live._kit.sessions import Session
from conformance.live._kit.verifier import (
    FOLLOWER_FEATURES,
    FOLLOWER_NEEDS,
    SLOW_FORWARD_US,
    MockVerifier,
    mock_verifier,
)
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.codec import encode_message
from dsdproto.wire.messages import Assigned, Capacity, Error, Follow, Followed, Release, Verdict, Verify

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


# ---------------------------------------------------------------- audits, which wait for an idle verifier

AUDIT_FEATURES = (1, 3, 5, int(Feature.FOLLOWERS), int(Feature.AUDITS))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
AUDIT_NEEDS = ("FOLLOWERS", "AUDITS")  # Features that the node must support.


async def _start_audit(peer: Peer, session: Session, start: int) -> Assignment:
    """Request an audit from position ``start``. Raise Unsupported if the verifier is full or not bit-exact."""
    channel = await peer.open(assign_of(session, follow=1, audit=start))
    answer = (await peer.anything(channel, "V-25", "ASSIGNED")).message
    if isinstance(answer, Error) and answer.code in (ErrorCode.OVERLOADED, ErrorCode.PARAMETERS_UNSUPPORTED):
        raise Unsupported("the verifier declined to re-check (audit) a stream: it is at capacity, or not bit-exact")
    if not isinstance(answer, Assigned):
        raise Failed("V-25", "ASSIGN with `audit` is not answered with ASSIGNED", "ASSIGNED", described(answer))
    return Assignment(peer, channel, session, answer)


async def _expect_followed(audit: Assignment, **wanted: Any) -> None:
    got = await audit.peer.expect(Followed, audit.channel, "V-25")
    if got != Followed(**wanted):
        raise Failed("V-25", "FOLLOWED misreports the verifier's re-check of given tokens", Followed(**wanted), got)


@live_case("verifier/audit",
           "An audit checks a stream to its end, and reports the first token that differs from the target's choice",
           "V-25", "V-10", needs=AUDIT_NEEDS, serial=ALONE)  # fmt: skip
async def full_audit(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=AUDIT_FEATURES)
    for wrong in (None, 0, 21, 39):
        session = await t.session(max_tokens=40)
        session.extend(session.stream()[0])
        wanted: dict[str, Any] = {"position": session.position}
        if wrong is not None:
            at = len(session.prompt) + wrong
            right = session.choose(session.tokens[:at])
            # `other` picks a token that the target would not choose.
            (session.committed[wrong],) = session.other(session.tokens[:at])
            wanted = {"position": at, "differs": at, "token": right["token"], "margin": right["margin"]}
        audit = await _start_audit(peer, session, len(session.prompt))
        await _expect_followed(audit, **wanted)
        await peer.send(Release(), audit.channel)


@live_case("verifier/audit-of-a-part", "Only tokens from position `audit` on are checked; earlier ones are context",
           "V-25", needs=AUDIT_NEEDS, serial=ALONE)  # fmt: skip
async def partial_audit(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=AUDIT_FEATURES)
    session = await t.session(max_tokens=40)
    session.extend(session.other(session.tokens))
    start = session.position
    session.extend(session.ahead(20))
    await _expect_followed(await _start_audit(peer, session, start), position=session.position)


@live_case("verifier/audit-and-verify", "VERIFY and FOLLOW are refused on an audit channel", "V-25", needs=AUDIT_NEEDS,
           serial=ALONE)  # fmt: skip
async def no_session(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=AUDIT_FEATURES)
    for follow in (False, True):
        session = await t.session(max_tokens=40)
        session.extend(session.ahead(3))
        audit = await _start_audit(peer, session, len(session.prompt))
        await _expect_followed(audit, position=session.position)
        bystander = await assign(peer, await t.session())  # Not earlier: an open session may delay the audit.
        await peer.send(next_follow(audit, 1) if follow else audit.request(), audit.channel, "violates V-25")
        await peer.refused(audit.channel, "V-25", ErrorCode.MESSAGE_UNEXPECTED)
        await bystander.ask(bystander.session.ahead(2))
        await peer.send(Release(), bystander.channel)


async def _refuse_audit(t: LiveHarness, row: Refusal, *, count: int, **more: Any) -> None:
    peer = await t.connect(Role.LEADER, features=AUDIT_FEATURES)
    session = await t.session(max_tokens=8)
    session.extend(session.ahead(count))
    # Deliberately invalid, so exempt from the suite's own checks.
    channel = await peer.open(assign_of(session, audit=row.invalid(session), **more), wild=True)
    await peer.refused(channel, "V-25", ErrorCode.CONTRACT_INVALID)


refusals(_refuse_audit, "verifier/audit-", also="E-3", needs=AUDIT_NEEDS, bracket=True, rows=[
    Refusal("of-the-prompt", "An audit of the prompt is refused", "V-25", lambda session: len(session.prompt) - 1,
            count=4, follow=1),
    Refusal("of-nothing", "An audit of zero tokens is refused", "V-25", lambda session: session.position, count=4,
            follow=1),
    Refusal("beyond-the-end", "An audit past the stream's end is refused", "V-25", lambda s: len(s.prompt), count=9,
            follow=1),
    Refusal("without-follow", "`audit` needs `follow`", "V-25", lambda session: len(session.prompt), count=4),
])  # fmt: skip


# ---------------------------------------------------------------- at a leader


@dataclass
class FollowerSetup:
    """A stream at one of two verifiers; the other may follow it."""

    first: MockVerifier
    """The verifier that serves the session."""
    other: MockVerifier
    stream: Stream
    busy: dict[bytes, str]  # Name of the verifier that has a VERIFY outstanding, by session id.


async def start_with_standby(
    t: LiveHarness,
    *,
    followers: int | None = 1,
    features: tuple[int, ...] = FOLLOWER_FEATURES,
    take: Any = None,
    tokens: int = 120,
) -> FollowerSetup:
    """Start a stream at one verifier, then connect a second with the given features and ASSIGN hook (``take``)."""
    busy: dict[bytes, str] = {}
    """The verifier that has a VERIFY outstanding, by session."""

    async def on_verify(
        verifier: MockVerifier, channel: int, session: Session, request: Verify, verdict: Verdict
    ) -> Any:
        if session.id in busy:
            raise Failed(
                "L-10", "two VERIFY of one session are in flight at once", busy[session.id], verifier.peer.name
            )
        busy[session.id] = verifier.peer.name
        await trio.sleep(0.005)
        busy.pop(session.id, None)
        return replace(verdict, compute_us=SLOW_FORWARD_US)

    model = t.own_model()
    first = await mock_verifier(t, model, twist=on_verify, connect={"name": "first", "features": FOLLOWER_FEATURES})
    prompt = tuple(t.rng.randrange(4, model.v) for _ in range(60))  # `v` is the vocabulary size.
    stream = await open_stream(
        t, solo_session(t, prompt=prompt, max_tokens=tokens), max_drafters=0, followers=followers
    )
    await stream.start()
    options = {"name": "other", "features": features}
    other = await mock_verifier(t, model, twist=on_verify, take=take, connect=options)
    return FollowerSetup(first, other, stream, busy)


async def read_until(at: FollowerSetup, what: Any) -> None:
    """Read the stream until ``what()`` is true. Raise Unsupported if the stream ends first."""
    while not what():
        await at.stream.step()
        if at.stream.end is not None:
            raise Unsupported("this leader does not use standby verifiers (followers), which are optional (L-1)")


@live_case("leader/follower-takes-over",
           "The verifier is lost: the follower gets the missing tokens and continues without another ASSIGN", "L-4",
           "L-16", "L-10", "V-14", "S-17", needs=FOLLOWER_NEEDS)  # fmt: skip
async def follower_takes_over(t: LiveHarness) -> None:
    setup = await start_with_standby(t)
    await read_until(setup, lambda: len(setup.other.follows) > 1)
    followed_to = setup.other.follows[-1].position + len(setup.other.follows[-1].tokens)
    await read_until(setup, lambda: setup.stream.session.position > followed_to + 5)
    await setup.first.peer.hang_up()
    setup.busy.clear()
    await setup.stream.finish()
    t.trial.expect(
        "L-4", "failover wrongly reassigns the standby verifier", [1], [a.follow for a in setup.other.assigns]
    )
    if not setup.other.requests:
        raise Failed("L-4", "the leader did not fail over to the standby verifier", "VERIFY", "nothing")


@live_case("leader/followers-as-allowed", "A session has no follower unless its client allows one", "ROLE-1", "L-1",
           "S-17", needs=FOLLOWER_NEEDS)  # fmt: skip
async def followers_as_allowed(t: LiveHarness) -> None:
    for allowed in (None, 0):
        setup = await start_with_standby(t, followers=allowed, tokens=40)
        await setup.stream.finish()
        if setup.other.assigns:
            raise Failed("ROLE-1", "the prompt went to a verifier that the client did not allow", "nothing", "ASSIGN")
        await setup.first.peer.hang_up()
        await setup.other.peer.hang_up()


@live_case("leader/follower-of-an-earlier-version",
           "A verifier without FOLLOWERS is not asked to follow, but can still take over", "C-10", "C-17", "L-4",
           "S-17", needs=FOLLOWER_NEEDS)  # fmt: skip
async def follower_of_an_earlier_version(t: LiveHarness) -> None:
    setup = await start_with_standby(t, features=FOLLOWER_FEATURES[:3], tokens=60)
    for _ in range(20):
        await setup.stream.step()
    await setup.first.peer.hang_up()
    setup.busy.clear()
    await setup.stream.finish()
    if setup.other.follows or any(assign.follow is not None for assign in setup.other.assigns):
        reason = "the leader uses a verifier as a standby although it lacks the FOLLOWERS feature"
        raise Failed("C-10", reason, "ASSIGN without `follow`", "`follow`")


@live_case("leader/follower-refuses", "A follower's OVERLOADED is not a failure: it may still take over later", "L-9",
           "L-4", "S-17", needs=FOLLOWER_NEEDS)  # fmt: skip
async def follower_refuses(t: LiveHarness) -> None:
    async def on_assign(assign: Any) -> Error | None:
        return (
            Error(code=int(ErrorCode.OVERLOADED), clause="V-9", text="simulated by the suite")
            if assign.follow
            else None
        )

    setup = await start_with_standby(t, take=on_assign)
    await read_until(setup, lambda: bool(setup.other.assigns))
    await setup.first.peer.hang_up()
    setup.busy.clear()
    await setup.stream.finish()


@live_case("leader/follower-differs", "The stream continues if a follower reports a different token", "L-18", "V-21",
           "S-17", needs=FOLLOWER_NEEDS)  # fmt: skip
async def follower_differs(t: LiveHarness) -> None:
    setup = await start_with_standby(t)
    await read_until(setup, lambda: bool(setup.other.follows))
    setup.other.differs = True
    await setup.stream.finish()


@live_case("leader/follower-of-another-profile",
           "A follower that answers with another numeric profile is refused, and never continues the stream", "L-5",
           "L-1", "S-17", needs=FOLLOWER_NEEDS)  # fmt: skip
async def follower_of_another_profile(t: LiveHarness) -> None:
    model = t.own_model()

    async def on_assign(_: Any) -> Assigned:
        return Assigned(model=model.name, profile=bytes(31) + b"\7", profile_text="", max_nodes=3, max_context=4096)

    setup = await start_with_standby(t, take=on_assign)
    await read_until(setup, lambda: bool(setup.other.assigns))
    refused = "ASSIGNED with another numeric profile was not refused"
    await setup.other.until(lambda: bool(setup.other.errors), "L-5", refused)
    t.trial.expect_code(
        "L-5",
        "the leader refuses a standby verifier's mismatched numeric profile with the wrong ERROR code",
        ErrorCode.PROFILE_MISMATCH,
        setup.other.errors[0],
    )
    await setup.stream.finish()


@live_case("leader/verifier-is-to-leave", "A verifier announces that it will leave: the running session moves", "L-17",
           "C-15", needs=FOLLOWER_NEEDS)  # fmt: skip
async def verifier_is_to_leave(t: LiveHarness) -> None:
    setup = await start_with_standby(t, followers=None)
    leaving = Capacity(role=int(Role.VERIFIER), sessions=1, room=0, leaving_ms=30_000)
    await setup.first.peer.send(leaving)
    await setup.first.peer.alive("H-2")
    more = [await open_stream(t, solo_session(t, max_tokens=8), max_drafters=0) for _ in range(2)]
    for stream in more:
        await stream.start()
        await stream.finish()
    t.trial.expect("L-17", "sessions are assigned to a verifier that is leaving", 1, len(setup.first.assigns))
    await read_until(setup, lambda: bool(setup.other.requests))
    await setup.first.until(lambda: bool(setup.first.released), "L-17", "the leaving verifier was not released")
    await setup.stream.finish()
    t.trial.expect("L-17", "the leaving verifier got another ASSIGN", 1, len(setup.first.assigns))
