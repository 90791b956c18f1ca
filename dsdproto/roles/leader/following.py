"""Verifiers that read along: who does, what they are told, and what they say (SPEC.md, clauses L-15 to L-18).

::

    ALONE --ASSIGN follow 1--> WARMING --FOLLOWED--> ABREAST <--FOLLOW, FOLLOWED--+
      ^                           |                     |  '----------------------+
      |  refused, lost            +---------------------+--- the verifier is lost, silent, full, or leaves:
      +---------------------------+                          FOLLOW with the rest, VERIFY right behind
"""

from __future__ import annotations

from dsdproto.effects import LOCAL_NEAR, Send, SetTimer
from dsdproto.errors import PeerError
from dsdproto.policy.following import Place
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.roles.leader.changing_over import (
    ABREAST,
    QUIET_LEAST,
    abreast,
    dismiss,
    follow_up,
    forget,
    is_close,
    leaves,
    release_all,
)
from dsdproto.roles.leader.choosing import (
    answers_of,
    assign_of,
    check_assigned,
    check_wishes,
    same_target,
    sources_of,
)
from dsdproto.roles.leader.links import Neighbour
from dsdproto.roles.leader.session import EVERYTHING, Session, VerifierSeat
from dsdproto.roles.leader.state import LeaderState, Seat, unexpected
from dsdproto.wire.messages import Assigned, Capacity, Error, Followed, ModelOffer, Progress

GATHER, GATHER_SECONDS = 16, 1.0
"""Tokens that one FOLLOW waits for, and for how long."""
WHOLE = 1 << 16
ASK_AGAIN = 10.0
"""Seconds after which a verifier that had no room for a session may be tried again."""


# ---------------------------------------------------------------- having a session followed


def look_after(leader: LeaderState, session: Session, now: float) -> None:
    """Tell followers what was verified since, and find one where it is worth that."""
    wanted = _wanted(leader, session)
    for seat in list(session.followers.values()):
        _tell(leader, session, seat, now)
    if len(session.followers) < wanted:
        link = find(leader, session, now)
        if link is not None:
            begin(leader, session, link, now)
    if wanted and session.verifier is not None and leaves(leader, session.verifier.key[0]):
        _hand_over(leader, session, now)


def _hand_over(leader: LeaderState, session: Session, now: float) -> None:
    """The session's verifier is to leave. Where nobody has the time to follow, it moves to one that serves others."""
    if session.moves_to is not None or abreast(session) is not None:
        return
    most = leader.config.following.most_busy
    if any(_taken(leader.links[link].load, False) <= most for link, _ in session.followers):
        return
    to = find(leader, session, now, moving=True)
    if to is not None and leader.links[to].has(Feature.PROGRESS):
        release_all(leader, session)
        session.moves_to = to
        begin(leader, session, to, now, moving=True)


def begin(leader: LeaderState, session: Session, link: int, now: float, moving: bool = False) -> None:
    """Have the verifier behind ``link`` follow the session.

    :param moving: it is to be the session's verifier soon. Where others are served all the time, a follower gets so
        little that it never catches up (clause V-16): so it is assigned the session, and follows it for the one moment
        of changing over.
    """
    key = (link, leader.open_channel(link))
    sources = sources_of(session, leader.links, link)
    seat = VerifierSeat(key, now, told=session.chain.position, told_at=now, owed=int(not moving), reads=moving)
    session.followers[key], leader.seats[key] = seat, Seat(Role.VERIFIER, session)
    assist = leader.links[link].has(Feature.ASSIST)
    leader.out.append(Send(*key, assign_of(session, now, None if moving else 1, sources, assist)))


def _wanted(leader: LeaderState, session: Session) -> int:
    """How many should follow the session now."""
    seat = session.verifier
    if seat is None or not seat.ready or not session.opened or session.finish is not None:
        return 0
    if leaves(leader, seat.key[0]):
        return max(session.max_followers, 1)
    if session.moves_to is not None:
        return len(session.followers)
    cost = leader.links[seat.key[0]].cost
    if not session.max_followers or cost is None:
        return 0
    if seat.key[0] == LOCAL_NEAR and session.ballot is None:
        return 0  # such a session is lost together with its leader and that one's verifier
    return session.max_followers if leader.config.following.pays(cost.reading(session.chain.position)) else 0


def find(leader: LeaderState, session: Session, now: float, moving: bool = False) -> int | None:
    """Link of a verifier that could go on with the session and has time for it.

    :param moving: it is to be the session's verifier, so that one which follows already is all the better.
    """
    assert session.verifier is not None and session.answers is not None
    followers = [link for link, _ in session.followers]
    taken = {session.verifier.key[0]} if moving else {session.verifier.key[0], *followers}
    taken |= session.failed_verifiers | session.doubted_verifiers
    taken |= {link for link, at in session.full_verifiers.items() if now < at + ASK_AGAIN}
    at = leader.links[session.verifier.key[0]].up.place
    links, places = [], []
    for link, each in leader.links.items():
        if link in taken or not each.has(Feature.FOLLOWERS) or not each.does(Role.VERIFIER):
            continue
        if each.leaves or (each.load is not None and not each.load.room):
            continue
        offers = [o for o in each.offers(Role.VERIFIER) if o.max_context > session.chain.position + ABREAST]
        if any(same_target(session.answers, answers_of(offer)) and _applies(session, each, offer) for offer in offers):
            links.append(link)
            places.append(Place(_taken(each.load, moving), together=each.up.place == at and not moving))
    heir = _heir(session)
    for link in links:
        if link in followers or (leader.links[link].node_id == heir and not moving):
            return link
    chosen = leader.config.following.choose(places, int.from_bytes(session.id[6:14], "big"))
    return None if chosen is None else links[chosen]


def _applies(session: Session, neighbour: Neighbour, offer: ModelOffer) -> bool:
    try:
        check_wishes(session, neighbour, offer)
    except PeerError:
        return False
    return True


def _taken(load: Capacity | None, moving: bool) -> float:
    """Share of a verifier that others have: of its time, as followers get the rest; or of its places, since those that
    it serves share each forward pass.
    """
    if load is None:
        return 0.0
    return load.sessions / (2 * (load.sessions + load.room)) if moving else (load.busy or 0) / WHOLE


def _heir(session: Session) -> bytes | None:
    """Node whose leader takes over first if this one is lost (clause Q-41): what its verifier has read is of use then,
    too (clause V-12).
    """
    if session.ballot is None:
        return None
    members = tuple(session.ballot.members)
    return members[(session.view + 1) % len(members)]


def _tell(leader: LeaderState, session: Session, seat: VerifierSeat, now: float) -> None:
    """Send what was verified since the last FOLLOW, if that is worth a forward pass (clause L-15)."""
    missing = session.chain.position - seat.told
    if not seat.ready or seat.owed or seat.reads or not missing:
        return
    verifier = session.verifier
    moving = verifier is not None and (leaves(leader, verifier.key[0]) or session.moves_to == seat.key[0])
    if missing < GATHER and now < seat.told_at + GATHER_SECONDS and not moving:
        return
    if moving and is_close(session, seat):
        return  # the session goes over to it after this round, with the rest: it must not be at work then
    if session.chain.position >= seat.max_context:
        dismiss(leader, session, seat)
        return
    leader.out.append(follow_up(session, seat))
    seat.owed, seat.told_at = 1, now


# ---------------------------------------------------------------- what followers say


def from_follower(leader: LeaderState, session: Session, seat: VerifierSeat, message: object, now: float) -> None:
    """Take what a follower says. Raises PeerError for what it must not say."""
    match message:
        case Assigned() if not seat.ready:
            check_assigned(session, message)
            seat.take(message)
            seat.computed, seat.told_at = message.computed or 0, now
        case Followed() if seat.owed and message.position <= seat.told:
            seat.owed -= 1
            seat.computed = message.position
            if not seat.step:  # the answer to ASSIGN
                leader.followed += 1
                leader.followed_after += now - seat.since
            if message.differs is not None:
                _contradicted(leader, session, seat, message.differs)
            elif abreast(session) is seat:  # from now on its verifier need not be waited for so long
                leader.out.append(SetTimer(("answer", session.id), now + QUIET_LEAST))
            look_after(leader, session, now)
            if session.moves_to is not None or (session.verifier and leaves(leader, session.verifier.key[0])):
                leader.mark_due(session)
        case Progress():
            if seat.reads and message.place:  # no room, after all
                session.full_verifiers[seat.key[0]] = now
                dismiss(leader, session, seat)
            elif seat.reads:
                seat.computed = message.computed
        case Error():
            gone(leader, session, seat, message.code, now)
            leader.note(f"a follower left: {message.text}", session.id)
        case _:
            raise unexpected(message, "V-1", "a follower")


def _contradicted(leader: LeaderState, session: Session, seat: VerifierSeat, at: int) -> None:
    """Two targets of one numeric profile say different things: the operator should know (clause L-18)."""
    assert session.answers is not None
    seats = [each for each in (session.verifier, seat) if each is not None]
    names = [leader.links[each.key[0]].node_id.hex()[:8] for each in seats]
    text = (
        f"the targets of {' and '.join(names)} say different things at position {at}, though both claim to be "
        f"{session.answers.model!r} with one numeric profile: one of them does not compute as it says"
    )
    leader.note(text, session.id)
    session.doubted_verifiers.add(seat.key[0])
    dismiss(leader, session, seat)


def gone(leader: LeaderState, session: Session, seat: VerifierSeat, code: int | None, now: float) -> None:
    """A follower's channel ended, with this error code if with any."""
    forget(leader, session, seat)
    if code is not None:
        failed(session, seat, code, now)


def failed(session: Session, seat: VerifierSeat, code: int, now: float) -> None:
    """A verifier ended its channel: whether it may be asked again soon (clause L-9)."""
    link, follows = seat.key[0], seat.followed or seat.told != EVERYTHING
    if code == ErrorCode.OVERLOADED and follows:
        session.full_verifiers[link] = now
    elif code == ErrorCode.PREFIX_UNKNOWN and link not in session.astray_verifiers:
        session.astray_verifiers.add(link)
        session.full_verifiers[link] = now
    else:
        session.failed_verifiers.add(link)


def load_told(leader: LeaderState, link: int, load: Capacity, now: float) -> None:
    """A verifier says how much it has to do, or that it leaves (clause C-15)."""
    neighbour = leader.links.get(link)
    if neighbour is None or load.role != Role.VERIFIER:
        return
    neighbour.load, neighbour.foreign_sessions = load, max(load.sessions - len(leader.served_at(link)), 0)
    here = [(key, seat.session) for key, seat in leader.seats_at(link) if key in seat.session.followers]
    if load.leaving_ms is None:  # who moves there does so knowing that others are served
        here = [(key, session) for key, session in here if session.moves_to != link]
    busy = (load.busy or 0) > WHOLE * leader.config.following.most_busy
    if busy and load.leaving_ms is None:  # one at a time, the one that is read anew the soonest
        here = sorted(here, key=lambda each: each[1].chain.position)[:1]
    if busy or load.leaving_ms is not None:
        for key, session in here:
            dismiss(leader, session, session.followers[key])
    if load.leaving_ms is not None:
        for session in leader.served_at(link):
            look_after(leader, session, now)
