"""Switch a session to a follower, a hot standby verifier that keeps its KV cache (SPEC.md, clauses L-4, L-16, L-17).

A follower that has nearly caught up with the verified prefix can take over without a noticeable pause.
"""

from __future__ import annotations

from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import Send, SetTimer
from dsdproto.prefix import short_digest
from dsdproto.registry import Role
from dsdproto.roles.leader.session import ALL_TOKENS_SENT, Session, VerifierHandle
from dsdproto.roles.leader.state import ChannelOwner, LeaderState
from dsdproto.wire.messages import Follow, Release

MAX_STANDBY_LAG = 32
"""Maximum lag, in tokens, of a follower that counts as caught up. Computing them takes at most a round or two."""
MAX_SWITCH_LAG = 6
"""Maximum lag, in tokens, for a planned switch, which can wait for the right moment."""
TIMEOUT_ROUNDS, MIN_TIMEOUT_S = 8.0, 1.0
"""Verifier timeout while a follower is caught up: a number of typical rounds, and minimum seconds (clause L-8)."""


# ---------------------------------------------------------------- readiness


def abreast(session: Session) -> VerifierHandle | None:
    """Return the follower that can take over immediately, if there is one."""
    best = _best(session)
    return best if best is not None and is_caught_up(session, best) else None


def is_caught_up(session: Session, seat: VerifierHandle) -> bool:
    """Return whether a follower lags so little that its first round would take hardly longer than usual."""
    return seat.ready and session.chain.position - seat.computed <= MAX_STANDBY_LAG


def _best(session: Session) -> VerifierHandle | None:
    return max(session.followers.values(), key=lambda handle: (handle.ready, handle.computed), default=None)


def is_close(session: Session, seat: VerifierHandle) -> bool:
    """Return whether now is a good moment to switch to a follower. It must have computed all that it was sent, and its
    lag must be tiny or no longer shrinking.
    """
    lag = session.chain.position - seat.computed
    # No reply is outstanding. The lag has stopped shrinking if it is at least the size of the last FOLLOW.
    return not seat.owed and is_caught_up(session, seat) and (lag <= MAX_SWITCH_LAG or lag >= seat.step > 0)


def is_draining(leader: LeaderState, link: int) -> bool:
    """Return whether the verifier on ``link`` is draining while this leader keeps running."""
    return link != LOCAL_LINK and leader.links[link].leaves


def failover_timeout(leader: LeaderState, session: Session, link: int) -> float | None:
    """Return the shorter verifier timeout, in seconds, for a session with a caught-up follower, or None."""
    cost = leader.links[link].cost
    if cost is None or abreast(session) is None:
        return None
    return max(MIN_TIMEOUT_S, TIMEOUT_ROUNDS * (cost.forward + session.overhead))


# ---------------------------------------------------------------- switching


def unseat_verifier(leader: LeaderState, session: Session) -> None:
    """Detach the session's verifier and discard its pending VERIFY."""
    if session.verifier is not None:
        leader.seats.pop(session.verifier.key, None)
        if (peer := leader.links.get(session.verifier.key[0])) is not None:
            peer.served.pop(session.id, None)
    session.verifier = None
    session.in_flight = None
    session.trie.pinned = frozenset()


def promote_follower(leader: LeaderState, session: Session, now: float, seat: VerifierHandle | None = None) -> bool:
    """Promote the given follower, or else the least lagging one, for a session that has no verifier (clause L-4).

    Return False if there is no follower, or none has sent ASSIGNED yet.
    """
    seat = seat or _best(session)
    if seat is None or not seat.ready:
        return False
    forget(leader, session, seat)
    session.verifier, leader.seats[seat.key] = seat, ChannelOwner(Role.VERIFIER, session)
    leader.links[seat.key[0]].served[session.id] = session
    # Mark it as newly promoted: no FOLLOWED is outstanding, and it is no longer a migration's destination.
    seat.since, seat.owed, seat.followed, seat.reads = now, 0, True, False
    session.verified_at = now
    leader.changeovers += 1
    leader.out.append(SetTimer(("answer", session.id), now + MIN_TIMEOUT_S))
    return True


def switch_if_draining(leader: LeaderState, session: Session, now: float) -> None:
    """Switch to a follower between two rounds, if the verifier is draining and a follower is ready (L-17)."""
    handle, best = session.verifier, abreast(session)
    if handle is not None and is_draining(leader, handle.key[0]) and best is not None and is_close(session, best):
        switch_to_follower(leader, session, handle, now)


def switch_to_follower(
    leader: LeaderState,
    session: Session,
    seat: VerifierHandle,
    now: float,
    to: VerifierHandle | None = None,
) -> None:
    """Release the session's verifier and promote the follower ``to``, or else the best one."""
    leader.out.append(Send(*seat.key, Release()))
    unseat_verifier(leader, session)
    promote_follower(leader, session, now, to)


def follow_up(session: Session, seat: VerifierHandle) -> Send:
    """Return a FOLLOW with the verified tokens that a follower has not been sent yet."""
    chain, sent = session.chain, seat.told
    seat.told, seat.step = chain.position, chain.position - sent  # Position sent so far, and size of this FOLLOW.
    return Send(
        *seat.key, Follow(position=sent, base=short_digest(chain.digest_at(sent)), tokens=chain.tokens_from(sent))
    )


def catch_up(leader: LeaderState, session: Session, seat: VerifierHandle) -> None:
    """Send a promoted follower the tokens that it lacks. Call it before each VERIFY (clause L-16)."""
    if seat.told < session.chain.position:
        leader.out.append(follow_up(session, seat))
    seat.told = ALL_TOKENS_SENT


# ---------------------------------------------------------------- releasing followers


def dismiss(leader: LeaderState, session: Session, seat: VerifierHandle) -> None:
    """Release a follower that is no longer needed."""
    forget(leader, session, seat)
    if seat.key[0] in leader.links:
        leader.out.append(Send(*seat.key, Release()))


def forget(leader: LeaderState, session: Session, seat: VerifierHandle) -> None:
    """Remove a follower from the session without notifying it, and cancel any migration to it."""
    if session.moves_to == seat.key[0]:
        session.moves_to = None
    session.followers.pop(seat.key, None)
    leader.seats.pop(seat.key, None)


def make_way(leader: LeaderState, session: Session, link: int) -> None:
    """Release the session's follower on ``link``, because the session is about to be assigned to that verifier."""
    for handle in [handle for key, handle in session.followers.items() if key[0] == link]:
        dismiss(leader, session, handle)


def release_all(leader: LeaderState, session: Session) -> None:
    """Release all followers of a session (clause L-13)."""
    for handle in list(session.followers.values()):
        dismiss(leader, session, handle)
