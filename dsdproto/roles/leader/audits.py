"""Audits: a second verifier (the *judge*) recomputes a random sample of the responses (SPEC.md, clauses L-22, V-25).

A *part* is the span of a response that one verifier produced (``said_by``). The *book* holds the queued and running
audits and their results. ``answers`` identifies the target model and its numeric profile. A part goes through::

    session ends --sampled--> WAITING --ASSIGN audit--> RUNNING --FOLLOWED: same tokens---> counted
                                 ^                         |  '---differs---> a third verifier checks that token
                                 +--- lost, overloaded ----+                      '---> identifies the faulty one
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

from dsdproto.effects import Key, Send, SetTimer
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode, Feature, Method, Role, Scope
from dsdproto.roles.leader._audit_queue import AuditSpan, Contradiction, RunningAudit
from dsdproto.roles.leader._worker_selection import answers_of, same_target, speaks_of
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Session, TargetInfo, VerifierHandle
from dsdproto.roles.leader.state import LeaderState, unexpected
from dsdproto.session import check_engine, parameters_of
from dsdproto.wire.messages import Assign, Assigned, Error, Followed, Progress, Release

AUDIT = "audit"
"""Timer: check whether a verifier has time for an audit."""
LOOK_EVERY = 1.0
"""Seconds between those checks."""
ASK_AGAIN = 10.0
"""Seconds before an overloaded verifier may be asked again."""
AUDIT_TIMEOUT_S = 600.0
"""Seconds after which an audit times out and is given to another verifier."""
WHOLE = 1 << 16
"""The value of ``busy`` in a verifier's load report that means 100% utilization."""


# ---------------------------------------------------------------- sampling


def said(leader: LeaderState, session: Session, seat: VerifierHandle, tokens: int) -> None:
    """Record that the session's verifier produced the last ``tokens`` tokens."""
    if not leader.config.audit or not session.max_followers:
        return
    node, end = leader.links[seat.key[0]].node_id, session.chain.position
    start = end - tokens
    if session.said and session.said[-1][0] == node and session.said[-1][2] == start:
        start = session.said.pop()[1]
    session.said.append((node, start, end))


def ended(leader: LeaderState, session: Session) -> None:
    """Decide whether to audit a finished session. The draw includes the leader's secret, so peers cannot predict it."""
    book, answers, prompt = leader.audits, session.answers, len(session.contract.prompt)
    if not session.said or answers is None or session.contract.sampling.method != Method.COUPLED:
        return
    if not any(answers.profile):
        return  # The target claims no numeric profile, so results are not comparable (clause S-16).
    book.seen += 1
    number = book.seen.to_bytes(8, "big")
    drawn = sha256(leader.config.secret + b"audit" + number + session.id + session.chain.digest).digest()
    draw = int.from_bytes(drawn[:8], "big") / (1 << 64)
    if draw >= leader.config.audit:
        return
    book.drawn += 1
    for node, start, end in session.said:
        tokens = session.chain.tokens[prompt:end]
        book.add(AuditSpan(session.id, session.contract, answers, tokens, start, node, draw, frozenset((node,))))
    book.looks = 0.0


# ---------------------------------------------------------------- scheduling


def look(leader: LeaderState, now: float) -> None:
    """Time out overdue audits, and assign queued ones to idle verifiers."""
    book = leader.audits
    if now < book.looks:
        return
    book.looks = now + LOOK_EVERY
    for key, running in list(book.running.items()):
        if now >= running.since + AUDIT_TIMEOUT_S:
            leader.out.append(Send(*key, Release()))
            gone(leader, key, failed=True)
    judges = [link for link, each in leader.links.items() if judges_at_all(each) and each.node_id not in book.unable]
    idle = _idle(leader, judges, now)
    # One audit per session at a time, to stay within the followers that its client allowed (clause ROLE-1).
    read = {running.part.session for running in book.running.values()}
    for part in list(book.waiting):
        if not idle:
            break
        link = next((link for link in idle if can_judge(leader.links[link], part)), None)
        if link is None or part.session in read:
            continue
        idle.remove(link)
        read.add(part.session)
        book.waiting.remove(part)
        key = (link, leader.open_channel(link))
        book.running[key] = RunningAudit(part, leader.links[link].node_id, now)
        leader.out.append(Send(*key, _assign(part)))
    if book.running or (book.waiting and len(idle) < len(judges)):
        leader.out.append(SetTimer((AUDIT, b""), book.looks))


def _idle(leader: LeaderState, judges: Sequence[int], now: float) -> list[int]:
    """Return the links of verifiers that have time for an audit, least loaded first."""
    book = leader.audits
    judging = {key[0] for key in book.running}
    found = []
    for link in judges:
        each = leader.links[link]
        busy = 0 if each.load is None else each.load.busy or 0
        free = now >= book.full.get(each.node_id, now) and busy <= WHOLE * leader.config.following.most_busy
        if free and link not in judging:
            found.append((len(leader.served_at(link)), busy, link))
    return [link for *_, link in sorted(found)]


def judges_at_all(neighbour: Peer) -> bool:
    """Return whether a node is a verifier that supports audits and is not draining."""
    knows = neighbour.has(Feature.AUDITS) and neighbour.has(Feature.FOLLOWERS)
    return knows and neighbour.does(Role.VERIFIER) and not neighbour.leaves


def can_judge(neighbour: Peer, part: AuditSpan) -> bool:
    """Return whether a verifier has the same target, enough context, and support for the contract's parameters."""
    if neighbour.node_id in part.without or not speaks_of(part.contract, neighbour.up.features):
        return False
    for offer in neighbour.offers(Role.VERIFIER):
        if offer.max_context >= part.end and same_target(part.answers, answers_of(offer)):
            try:
                check_engine(parameters_of(part.contract, applies=False), offer)
            except PeerError:
                continue
            return True
    return False


def _assign(part: AuditSpan) -> Assign:
    """Build the audit's ASSIGN. It omits `domain` and `sources`: reused KV state would prove nothing (clause V-25)."""
    return Assign(
        session=part.session,
        contract=part.contract,
        committed=part.tokens,
        model=part.answers.model,
        follow=1,
        audit=part.start,
    )


# ---------------------------------------------------------------- results


def from_judge(leader: LeaderState, key: Key, message: object, now: float) -> None:
    """Handle a message from an auditing verifier. Raises PeerError for a protocol violation."""
    book = leader.audits
    running = book.running[key]
    part = running.part
    match message:
        case Assigned():
            if (message.model, message.profile) != (part.answers.model, part.answers.profile):
                text = (
                    f"the verifier asked to recheck the output serves {message.model!r}, which is not "
                    "the exact model that generated that output"
                )
                raise PeerError(ErrorCode.PROFILE_MISMATCH, "L-5", text)
        case Followed():
            _check(message, part)
            del book.running[key]
            leader.out.append(Send(*key, Release()))
            _judged(leader, part, running.judge, message)
            book.looks = 0.0
        case Progress():
            return
        case Error():
            if message.code == ErrorCode.OVERLOADED:
                book.full[running.judge] = now + ASK_AGAIN
            elif message.code == ErrorCode.PARAMETERS_UNSUPPORTED and message.clause == "V-25":
                _unable(leader, running.judge, part.answers)
            gone(leader, key, failed=message.code != ErrorCode.OVERLOADED)
        case _:
            raise unexpected(message, "V-25", "an auditing verifier")


def _check(message: Followed, part: AuditSpan) -> None:
    if message.differs is None:
        fits = message.position == part.end
    else:
        fits = part.start <= message.differs < part.end and message.token is not None
        fits = fits and message.token != part.tokens[message.differs - len(part.contract.prompt)]
    if not fits:
        text = (
            f"FOLLOWED, a verifier's result of rechecking output positions {part.start} to "
            f"{part.end}, does not match that request: {message}"
        )
        raise PeerError(ErrorCode.VERDICT_INVALID, "V-25", text[:200], scope=Scope.SESSION)


def gone(leader: LeaderState, key: Key, failed: bool = False) -> None:
    """Requeue the part of an aborted audit. If the verifier ``failed``, exclude it from auditing that part."""
    book = leader.audits
    running = book.running.pop(key)
    part = running.part
    book.add(replace(part, without=part.without | {running.judge}) if failed else part)


def _unable(leader: LeaderState, judge: bytes, answers: TargetInfo) -> None:
    """Record that a verifier's target is not batch-invariant, so that it cannot audit. This excludes only that
    verifier. Otherwise a dishonest one could disable all audits with this claim.
    """
    if not leader.audits.unable:
        text = f"{_name(judge)} cannot audit responses of {answers.model!r}: its target is not batch-invariant"
        leader.note(text)
    leader.audits.unable.add(judge)


def _judged(leader: LeaderState, part: AuditSpan, judge: bytes, message: Followed) -> None:
    if part.doubt is not None:
        _decided(leader, part, part.doubt, judge, message)
        return
    at, tally = message.differs, leader.audits.tally(part.said_by)
    tally.checked += 1
    tally.tokens += (part.end if at is None else at + 1) - part.start
    if at is None or message.token is None:
        return
    here = at - len(part.contract.prompt)
    doubt = Contradiction(
        part.session, part.answers.model, at, part.said_by, part.tokens[here], judge, message.token, message.margin or 0
    )
    tally.contradicted += 1
    leader.audits.contradictions.append(doubt)
    leader.note(
        f"{_name(doubt.said_by)} produced token {doubt.said} at position {at}, but {_name(judge)} computes {doubt.own};"
        f" both claim to run {doubt.model!r} with the same numeric profile, so one of them is faulty",
        part.session,
    )
    asked = replace(part, start=at, draw=-1.0, without=part.without | {judge}, doubt=doubt)
    leader.audits.add(asked)


def _decided(leader: LeaderState, part: AuditSpan, doubt: Contradiction, judge: bytes, message: Followed) -> None:
    """Resolve a contradiction with the result of a third verifier."""
    doubt.third = judge
    right = message.differs != part.start
    if not right and message.token != doubt.own:
        leader.note(f"{_name(judge)} disagrees with both verifiers: it computes token {message.token}", part.session)
        return
    doubt.wrong = doubt.judged_by if right else doubt.said_by
    leader.audits.tally(doubt.said_by).contradicted -= 1
    leader.audits.tally(doubt.wrong).wrong += 1
    leader.note(f"{_name(judge)} breaks the tie: {_name(doubt.wrong)} is faulty", part.session)
    if right and message.differs is not None:  # The third verifier found a new mismatch at a later position.
        _judged(leader, replace(part, doubt=None), judge, message)


def _name(node: bytes) -> str:
    return node.hex()[:8]
