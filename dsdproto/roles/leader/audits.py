"""Spot checks: a share of the streams is given to verifiers that did not say them (SPEC.md, clauses L-22 and V-25).

::

    session ends --drawn--> WAITING --ASSIGN audit--> RUNNING --FOLLOWED: the same---> counted
                               ^                         |  '---differs---> a third verifier gets that one token
                               +---- lost, no room ------+                      '---> who is wrong
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

from dsdproto.effects import Key, Send, SetTimer
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode, Feature, Method, Role, Scope
from dsdproto.roles.leader.audit_book import Contradiction, Part, Running
from dsdproto.roles.leader.choosing import answers_of, same_target, speaks_of
from dsdproto.roles.leader.links import Neighbour
from dsdproto.roles.leader.session import Answers, Session, VerifierSeat
from dsdproto.roles.leader.state import LeaderState, unexpected
from dsdproto.session import check_engine, parameters_of
from dsdproto.wire.messages import Assign, Assigned, Error, Followed, Progress, Release

AUDIT = "audit"
"""Timer: somebody may have time for a check."""
LOOK_EVERY = 1.0
ASK_AGAIN = 10.0
"""Seconds after which a verifier that had no room may be asked again."""
LONGEST = 600.0
"""Seconds that a check may take; beyond, another verifier gets it."""
WHOLE = 1 << 16


# ---------------------------------------------------------------- what is checked


def said(leader: LeaderState, session: Session, seat: VerifierSeat, tokens: int) -> None:
    """The session's verifier has said so many more tokens."""
    if not leader.config.audit or not session.max_followers:
        return
    node, end = leader.links[seat.key[0]].node_id, session.chain.position
    start = end - tokens
    if session.said and session.said[-1][0] == node and session.said[-1][2] == start:
        start = session.said.pop()[1]
    session.said.append((node, start, end))


def ended(leader: LeaderState, session: Session) -> None:
    """A stream is over: draw whether it is checked. Nobody else can tell, since the secret is in the draw."""
    book, answers, prompt = leader.audits, session.answers, len(session.contract.prompt)
    if not session.said or answers is None or session.contract.sampling.method != Method.COUPLED:
        return
    if not any(answers.profile):
        return  # it claims no function that could be compared (clause S-16)
    book.seen += 1
    number = book.seen.to_bytes(8, "big")
    drawn = sha256(leader.config.secret + b"audit" + number + session.id + session.chain.digest).digest()
    draw = int.from_bytes(drawn[:8], "big") / (1 << 64)
    if draw >= leader.config.audit:
        return
    book.drawn += 1
    for node, start, end in session.said:
        tokens = session.chain.tokens[prompt:end]
        book.add(Part(session.id, session.contract, answers, tokens, start, node, draw, frozenset((node,))))
    book.looks = 0.0


# ---------------------------------------------------------------- who checks it


def look(leader: LeaderState, now: float) -> None:
    """Give what waits to verifiers that have time."""
    book = leader.audits
    if now < book.looks:
        return
    book.looks = now + LOOK_EVERY
    for key, running in list(book.running.items()):
        if now >= running.since + LONGEST:
            leader.out.append(Send(*key, Release()))
            gone(leader, key, failed=True)
    judges = [link for link, each in leader.links.items() if judges_at_all(each) and each.node_id not in book.unable]
    idle = _idle(leader, judges, now)
    # No more verifiers at one time than its client allowed to read along (clause ROLE-1).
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
        book.running[key] = Running(part, leader.links[link].node_id, now)
        leader.out.append(Send(*key, _assign(part)))
    if book.running or (book.waiting and len(idle) < len(judges)):
        leader.out.append(SetTimer((AUDIT, b""), book.looks))


def _idle(leader: LeaderState, judges: Sequence[int], now: float) -> list[int]:
    """Links of verifiers that have time now, those with the least to do first."""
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


def judges_at_all(neighbour: Neighbour) -> bool:
    """Whether a node is a verifier that knows of audits, and stays."""
    knows = neighbour.has(Feature.AUDITS) and neighbour.has(Feature.FOLLOWERS)
    return knows and neighbour.does(Role.VERIFIER) and not neighbour.leaves


def can_judge(neighbour: Neighbour, part: Part) -> bool:
    """Whether a verifier has the same target, with room for the text, and knows what the contract asks for."""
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


def _assign(part: Part) -> Assign:
    """No `domain` and no `sources`: state of the verifier that is checked would prove nothing (clause V-25)."""
    return Assign(
        session=part.session,
        contract=part.contract,
        committed=part.tokens,
        model=part.answers.model,
        follow=1,
        audit=part.start,
    )


# ---------------------------------------------------------------- what it says


def from_judge(leader: LeaderState, key: Key, message: object, now: float) -> None:
    """Take what a verifier says of a part. Raises PeerError for what it must not say."""
    book = leader.audits
    running = book.running[key]
    part = running.part
    match message:
        case Assigned():
            if (message.model, message.profile) != (part.answers.model, part.answers.profile):
                text = f"{message.model!r} answered, which is not the target whose text it is to judge"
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
            raise unexpected(message, "V-25", "a verifier that judges")


def _check(message: Followed, part: Part) -> None:
    if message.differs is None:
        fits = message.position == part.end
    else:
        fits = part.start <= message.differs < part.end and message.token is not None
        fits = fits and message.token != part.tokens[message.differs - len(part.contract.prompt)]
    if not fits:
        text = f"FOLLOWED says nothing of the text from {part.start} to {part.end}: {message}"
        raise PeerError(ErrorCode.VERDICT_INVALID, "V-25", text[:200], scope=Scope.SESSION)


def gone(leader: LeaderState, key: Key, failed: bool = False) -> None:
    """A verifier judges no more: the part waits for another one, and if it ``failed``, for another one only."""
    book = leader.audits
    running = book.running.pop(key)
    part = running.part
    book.add(replace(part, without=part.without | {running.judge}) if failed else part)


def _unable(leader: LeaderState, judge: bytes, answers: Answers) -> None:
    """A verifier says that its target does not promise equal bits. That speaks for itself alone: who lies would say so
    to be rid of all checks.
    """
    if not leader.audits.unable:
        text = f"{_name(judge)} cannot check answers of {answers.model!r}: its target does not promise equal bits"
        leader.note(text)
    leader.audits.unable.add(judge)


def _judged(leader: LeaderState, part: Part, judge: bytes, message: Followed) -> None:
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
        f"{_name(doubt.said_by)} said token {doubt.said} at position {at}, {_name(judge)} computes {doubt.own} there, "
        f"though both claim to be {doubt.model!r} with one numeric profile: one of them does not compute as it says",
        part.session,
    )
    asked = replace(part, start=at, draw=-1.0, without=part.without | {judge}, doubt=doubt)
    leader.audits.add(asked)


def _decided(leader: LeaderState, part: Part, doubt: Contradiction, judge: bytes, message: Followed) -> None:
    """A third verifier has looked at the token that two disagree about."""
    doubt.third = judge
    right = message.differs != part.start
    if not right and message.token != doubt.own:
        leader.note(f"{_name(judge)} says another token than both, {message.token}", part.session)
        return
    doubt.wrong = doubt.judged_by if right else doubt.said_by
    leader.audits.tally(doubt.said_by).contradicted -= 1
    leader.audits.tally(doubt.wrong).wrong += 1
    leader.note(f"{_name(judge)} decides: {_name(doubt.wrong)} does not compute as it says", part.session)
    if right and message.differs is not None:  # it went on, and has found something that nobody disputed yet
        _judged(leader, replace(part, doubt=None), judge, message)


def _name(node: bytes) -> str:
    return node.hex()[:8]
