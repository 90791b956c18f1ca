"""Audits: a second verifier recomputes a random sample of the responses (SPEC.md, clauses L-22, V-25).

An audit covers the span of a response that one verifier produced. A span goes through::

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
from dsdproto.roles.leader._worker_selection import same_target, supports_contract, target_info_of
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Session, TargetInfo, VerifierHandle
from dsdproto.roles.leader.state import LeaderState, unexpected
from dsdproto.session import check_engine, parameters_of
from dsdproto.wire.messages import Assign, Assigned, Error, Followed, Progress, Release

AUDIT = "audit"
"""Timer: check whether a verifier has time for an audit."""
POLL_INTERVAL_S = 1.0
"""Seconds between those checks."""
RETRY_AFTER_S = 10.0
"""Seconds before an overloaded verifier may be asked again."""
AUDIT_TIMEOUT_S = 600.0
"""Seconds after which an audit times out and is given to another verifier."""
FULL_UTILIZATION = 1 << 16
"""The value of ``busy`` in a verifier's load report that means 100% utilization."""


# ---------------------------------------------------------------- sampling


def record_span(leader: LeaderState, session: Session, seat: VerifierHandle, tokens: int) -> None:
    """Record that the session's verifier produced the last ``tokens`` tokens.

    Nothing is recorded if audits are disabled, or if the client allows no second verifier to see the session.
    """
    if not leader.config.audit or not session.max_followers:
        return
    if (target := seat.target) is None or not any(target.profile):
        return  # The verifier claims no numeric profile, so results are not comparable (clause S-16).
    node, end = leader.links[seat.key[0]].node_id, session.chain.position
    start = end - tokens
    # Spans are (node id, start, end, target). Merge with the previous one if the same verifier continues it.
    if session.said and session.said[-1][0] == node and session.said[-1][2:] == (start, target):
        start = session.said.pop()[1]
    session.said.append((node, start, end, target))


def ended(leader: LeaderState, session: Session) -> None:
    """Sample a finished session at the configured audit rate, and if it is selected, queue each verifier's span.

    The random number depends on the leader's secret, so peers cannot predict it.
    """
    queue, prompt_length = leader.audits, len(session.contract.prompt)
    if not session.said or session.contract.sampling.method != Method.COUPLED:
        return
    queue.seen += 1
    number = queue.seen.to_bytes(8, "big")
    random_bytes = sha256(leader.config.secret + b"audit" + number + session.id + session.chain.digest).digest()
    draw = int.from_bytes(random_bytes[:8], "big") / (1 << 64)
    if draw >= leader.config.audit:
        return
    queue.drawn += 1
    for node, start, end, target in session.said:
        tokens = session.chain.tokens[prompt_length:end]
        queue.add(AuditSpan(session.id, session.contract, target, tokens, start, node, draw, frozenset((node,))))
    queue.looks = 0.0  # Search for an idle verifier without waiting for the next poll.


# ---------------------------------------------------------------- scheduling


def schedule_audits(leader: LeaderState, now: float) -> None:
    """Time out overdue audits, and assign queued ones to idle verifiers. Do nothing before the next poll is due."""
    queue = leader.audits
    if now < queue.looks:
        return
    queue.looks = now + POLL_INTERVAL_S
    for key, running in list(queue.running.items()):
        if now >= running.since + AUDIT_TIMEOUT_S:
            leader.out.append(Send(*key, Release()))
            requeue(leader, key, failed=True)
    auditors = [link for link, each in leader.links.items() if is_auditor(each) and each.node_id not in queue.unable]
    idle = _idle(leader, auditors, now)
    # One audit per session at a time, to stay within its client's limit on extra verifiers (clause ROLE-1).
    in_audit = {running.part.session for running in queue.running.values()}
    for span in list(queue.waiting):
        if not idle:
            break
        link = next((link for link in idle if can_audit(leader.links[link], span)), None)
        if link is None or span.session in in_audit:
            continue
        idle.remove(link)
        in_audit.add(span.session)
        queue.waiting.remove(span)
        key = (link, leader.open_channel(link))
        queue.running[key] = RunningAudit(span, leader.links[link].node_id, now)
        leader.out.append(Send(*key, _assign(span)))
    if queue.running or (queue.waiting and len(idle) < len(auditors)):
        leader.out.append(SetTimer((AUDIT, b""), queue.looks))


def _idle(leader: LeaderState, auditors: Sequence[int], now: float) -> list[int]:
    """Return the links of verifiers that have time for an audit, least loaded first."""
    queue = leader.audits
    auditing = {key[0] for key in queue.running}
    candidates = []
    for link in auditors:
        peer = leader.links[link]
        utilization = 0 if peer.load is None else peer.load.busy or 0
        free = (
            now >= queue.full.get(peer.node_id, now)
            and utilization <= FULL_UTILIZATION * leader.config.following.most_busy
        )
        if free and link not in auditing:
            candidates.append((len(leader.served_at(link)), utilization, link))
    return [link for *_, link in sorted(candidates)]


def is_auditor(neighbour: Peer) -> bool:
    """Return whether a node is a verifier that supports audits and is not draining."""
    supported = neighbour.has(Feature.AUDITS) and neighbour.has(Feature.FOLLOWERS)
    return supported and neighbour.does(Role.VERIFIER) and not neighbour.leaves


def can_audit(neighbour: Peer, part: AuditSpan) -> bool:
    """Return whether a verifier has the same target, enough context, and support for the contract's parameters."""
    if neighbour.node_id in part.without or not supports_contract(part.contract, neighbour.up.features):
        return False
    for offer in neighbour.offers(Role.VERIFIER):
        if offer.max_context >= part.end and same_target(part.answers, target_info_of(offer)):
            try:
                check_engine(parameters_of(part.contract, applies=False), offer)
            except PeerError:
                continue
            return True
    return False


def _assign(span: AuditSpan) -> Assign:
    """Build the audit's ASSIGN. It omits `domain` and `sources`: reused KV state would prove nothing (clause V-25)."""
    return Assign(
        session=span.session,
        contract=span.contract,
        committed=span.tokens,
        model=span.answers.model,
        follow=1,
        audit=span.start,
    )


# ---------------------------------------------------------------- results


def from_auditor(leader: LeaderState, key: Key, message: object, now: float) -> None:
    """Handle a message from an auditing verifier. Raises PeerError for a protocol violation."""
    queue = leader.audits
    running = queue.running[key]
    span = running.part
    match message:
        case Assigned():
            if (message.model, message.profile) != (span.answers.model, span.answers.profile):
                text = (
                    f"the verifier asked to recheck the output serves {message.model!r}, which is not "
                    "the exact model that generated that output"
                )
                raise PeerError(ErrorCode.PROFILE_MISMATCH, "L-5", text)
        case Followed():
            _check(message, span)
            del queue.running[key]
            leader.out.append(Send(*key, Release()))
            _record_result(leader, span, running.judge, message)
            queue.looks = 0.0
        case Progress():
            return
        case Error():
            if message.code == ErrorCode.OVERLOADED:
                queue.full[running.judge] = now + RETRY_AFTER_S
            elif message.code == ErrorCode.PARAMETERS_UNSUPPORTED and message.clause == "V-25":
                _exclude_auditor(leader, running.judge, span.answers)
            requeue(leader, key, failed=message.code != ErrorCode.OVERLOADED)
        case _:
            raise unexpected(message, "V-25", "an auditing verifier")


def _check(message: Followed, span: AuditSpan) -> None:
    """Raise PeerError unless the result covers the whole span, or reports a real mismatch inside it."""
    if message.differs is None:
        is_valid = message.position == span.end
    else:
        is_valid = span.start <= message.differs < span.end and message.token is not None
        is_valid = is_valid and message.token != span.tokens[message.differs - len(span.contract.prompt)]
    if not is_valid:
        text = (
            f"FOLLOWED, a verifier's result of rechecking output positions {span.start} to "
            f"{span.end}, does not match that request: {message}"
        )
        raise PeerError(ErrorCode.VERDICT_INVALID, "V-25", text[:200], scope=Scope.SESSION)


def requeue(leader: LeaderState, key: Key, failed: bool = False) -> None:
    """Requeue the span of an aborted audit. If the verifier ``failed``, exclude it from auditing that span."""
    queue = leader.audits
    running = queue.running.pop(key)
    span = running.part
    queue.add(replace(span, without=span.without | {running.judge}) if failed else span)


def _exclude_auditor(leader: LeaderState, auditor: bytes, target: TargetInfo) -> None:
    """Record that a verifier's target is not batch-invariant, so that it cannot audit. This excludes only that
    verifier. Otherwise a dishonest one could disable all audits with this claim.
    """
    if not leader.audits.unable:
        text = f"{_name(auditor)} cannot audit responses of {target.model!r}: its target is not batch-invariant"
        leader.note(text)
    leader.audits.unable.add(auditor)


def _record_result(leader: LeaderState, span: AuditSpan, auditor: bytes, message: Followed) -> None:
    """Count an audit's result for the verifier that produced the span. On a mismatch, queue a top-priority tiebreak.

    If the audit was itself a tiebreak, resolve the earlier mismatch instead.
    """
    if span.doubt is not None:
        _break_tie(leader, span, span.doubt, auditor, message)
        return
    mismatch_at, tally = message.differs, leader.audits.tally(span.said_by)
    tally.checked += 1
    tally.tokens += (span.end if mismatch_at is None else mismatch_at + 1) - span.start
    if mismatch_at is None or message.token is None:
        return
    index = mismatch_at - len(span.contract.prompt)
    contradiction = Contradiction(
        span.session,
        span.answers.model,
        mismatch_at,
        span.said_by,
        span.tokens[index],
        auditor,
        message.token,
        message.margin or 0,
    )
    tally.contradicted += 1
    leader.audits.contradictions.append(contradiction)
    leader.note(
        f"{_name(contradiction.said_by)} produced token {contradiction.said} at position {mismatch_at},"
        f" but {_name(auditor)} computes {contradiction.own};"
        f" both claim to run {contradiction.model!r} with the same numeric profile, so one of them is faulty",
        span.session,
    )
    tiebreak = replace(span, start=mismatch_at, draw=-1.0, without=span.without | {auditor}, doubt=contradiction)
    leader.audits.add(tiebreak)


def _break_tie(leader: LeaderState, span: AuditSpan, doubt: Contradiction, auditor: bytes, message: Followed) -> None:
    """Blame the original verifier or its first auditor, if a third verifier agrees with the other of the two."""
    doubt.third = auditor
    confirms_original = message.differs != span.start
    if not confirms_original and message.token != doubt.own:
        leader.note(f"{_name(auditor)} disagrees with both verifiers: it computes token {message.token}", span.session)
        return
    doubt.wrong = doubt.judged_by if confirms_original else doubt.said_by
    leader.audits.tally(doubt.said_by).contradicted -= 1
    leader.audits.tally(doubt.wrong).wrong += 1
    leader.note(f"{_name(auditor)} breaks the tie: {_name(doubt.wrong)} is faulty", span.session)
    if (
        confirms_original and message.differs is not None
    ):  # The third verifier found a new mismatch at a later position.
        _record_result(leader, replace(span, doubt=None), auditor, message)


def _name(node: bytes) -> str:
    return node.hex()[:8]
