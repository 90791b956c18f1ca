"""Audit cases (clause V-25): a verifier checks the tokens that another verifier produced.

A verifier should audit only while it is idle, so a case that waits for an audit result runs alone.
"""

from __future__ import annotations

from typing import Any

from conformance.case import ALONE as EXCLUSIVE
from conformance.live._refusal_tables import Refusal, refusals
from conformance.live._session_helpers import live_case
from conformance.live.cases_verifier_followers import next_follow
from conformance.live.cases_verifier_refusals import assign_of
from conformance.live.peer import Peer, described
from conformance.live.sessions import Session
from conformance.live.testee import LiveTestee as LiveHarness
from conformance.live.verifying import Assignment, assign
from conformance.verdict import Failed, Unsupported
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.wire.messages import Assigned, Error, Followed, Release

FEATURES = (1, 3, 5, int(Feature.FOLLOWERS), int(Feature.AUDITS))  # 1, 3 and 5 are TREES, SCORES and ORIGINS.
NEEDS = ("FOLLOWERS", "AUDITS")  # Features that the node must support.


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
           "V-25", "V-10", needs=NEEDS, serial=EXCLUSIVE)  # fmt: skip
async def full_audit(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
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
           "V-25", needs=NEEDS, serial=EXCLUSIVE)  # fmt: skip
async def partial_audit(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
    session = await t.session(max_tokens=40)
    session.extend(session.other(session.tokens))
    start = session.position
    session.extend(session.ahead(20))
    await _expect_followed(await _start_audit(peer, session, start), position=session.position)


@live_case("verifier/audit-and-verify", "VERIFY and FOLLOW are refused on an audit channel", "V-25", needs=NEEDS,
           serial=EXCLUSIVE)  # fmt: skip
async def no_session(t: LiveHarness) -> None:
    peer = await t.connect(Role.LEADER, features=FEATURES)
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
    peer = await t.connect(Role.LEADER, features=FEATURES)
    session = await t.session(max_tokens=8)
    session.extend(session.ahead(count))
    # Deliberately invalid, so exempt from the suite's own checks.
    channel = await peer.open(assign_of(session, audit=row.invalid(session), **more), wild=True)
    await peer.refused(channel, "V-25", ErrorCode.CONTRACT_INVALID)


refusals(_refuse_audit, "verifier/audit-", also="E-3", needs=NEEDS, bracket=True, rows=[
    Refusal("of-the-prompt", "An audit of the prompt is refused", "V-25", lambda session: len(session.prompt) - 1,
            count=4, follow=1),
    Refusal("of-nothing", "An audit of zero tokens is refused", "V-25", lambda session: session.position, count=4,
            follow=1),
    Refusal("beyond-the-end", "An audit past the stream's end is refused", "V-25", lambda s: len(s.prompt), count=9,
            follow=1),
    Refusal("without-follow", "`audit` needs `follow`", "V-25", lambda session: len(session.prompt), count=4),
])  # fmt: skip
