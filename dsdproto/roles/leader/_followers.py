"""Followers: hot standby verifiers that keep a session's KV cache up to date (SPEC.md, clauses L-15 to L-18).

This module selects followers, sends them verified tokens and handles their replies::

    NONE ---ASSIGN follow 1--> WARMING --FOLLOWED--> IN SYNC <--FOLLOW, FOLLOWED--+
      ^                           |                     |  '----------------------+
      |  refused, lost            +---------------------+--- the verifier is lost, silent, full or draining:
      +---------------------------+                          FOLLOW with the rest, then VERIFY immediately
"""

from __future__ import annotations

from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import Send, SetTimer
from dsdproto.policy._followers import FollowerCandidate
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.roles.leader._context_limits import last_position, reachable_position
from dsdproto.roles.leader._failover import (
    MAX_STANDBY_LAG,
    MIN_TIMEOUT_S,
    abreast,
    dismiss,
    follow_up,
    forget,
    is_close,
    is_draining,
    release_all,
)
from dsdproto.roles.leader._scheduling import is_too_busy_to_follow, is_too_slow_to_follow
from dsdproto.roles.leader._worker_selection import (
    assign_for,
    check_assigned,
    may_continue,
    sources_of,
    supports_session,
)
from dsdproto.roles.leader.session import ALL_TOKENS_SENT, Session, VerifierHandle
from dsdproto.roles.leader.state import ChannelOwner, LeaderState, unexpected
from dsdproto.wire.messages import Assigned, Capacity, Error, Followed, Progress

FOLLOW_BATCH_TOKENS, FOLLOW_BATCH_S = 16, 1.0
"""Tokens to batch into one FOLLOW, and the maximum seconds to wait for them."""
FULL_UTILIZATION = 1 << 16
"""The value of ``busy`` in a verifier's load report that means 100% utilization."""
RETRY_AFTER_S = 10.0
"""Seconds before a verifier that had no capacity for a session may be tried again."""


# ---------------------------------------------------------------- selecting and updating followers


def update_followers(leader: LeaderState, session: Session, now: float) -> None:
    """Send newly verified tokens to the followers, and add a follower if one is worthwhile."""
    wanted = _desired_count(leader, session)
    for handle in list(session.followers.values()):
        _send_follow(leader, session, handle, now)
    if len(session.followers) < wanted:
        link = find(leader, session, now)
        if link is not None:
            add_follower(leader, session, link, now)
    if wanted and session.verifier is not None and is_draining(leader, session.verifier.key[0]):
        _migrate_off_draining(leader, session, now)


def _migrate_off_draining(leader: LeaderState, session: Session, now: float) -> None:
    """Migrate a session off a draining verifier to a busy one, if no verifier has spare time to follow it."""
    # Nothing to do if the session is already migrating, or a follower has caught up.
    if session.moves_to is not None or abreast(session) is not None:
        return
    max_busy = leader.config.following.most_busy
    if any(_load_fraction(leader.links[link].load, False) <= max_busy for link, _ in session.followers):
        return
    destination = find(leader, session, now, moving=True)
    if destination is not None and leader.links[destination].has(Feature.PROGRESS):
        release_all(leader, session)
        session.moves_to = destination
        add_follower(leader, session, destination, now, moving=True)


def add_follower(leader: LeaderState, session: Session, link: int, now: float, moving: bool = False) -> None:
    """Make the verifier on ``link`` a follower of the session.

    :param moving: the session is migrating there. On a busy verifier a follower gets too little time to catch up
        (clause V-16), so the session is assigned at normal priority, and follows only at the moment of the switch.
    """
    key = (link, leader.open_channel(link))
    sources = sources_of(session, leader.links, link)
    # ASSIGN carries the whole prefix. A follower acknowledges it with FOLLOWED; a migration's destination does not.
    handle = VerifierHandle(key, now, told=session.chain.position, told_at=now, owed=int(not moving), reads=moving)
    session.followers[key], leader.seats[key] = handle, ChannelOwner(Role.VERIFIER, session)
    leader.out.append(Send(*key, assign_for(leader.links[link], session, now, None if moving else 1, sources)))


def _desired_count(leader: LeaderState, session: Session) -> int:
    """Return the number of followers that the session should have now."""
    handle = session.verifier
    if handle is None or not handle.ready or not session.opened or session.finish is not None:
        return 0
    if is_draining(leader, handle.key[0]):
        return max(session.max_followers, 1)
    if session.moves_to is not None:
        return len(session.followers)
    cost = leader.links[handle.key[0]].cost
    if not session.max_followers or cost is None:
        return 0
    if handle.key[0] == LOCAL_LINK and session.ballot is None:
        return 0  # A `solo` session fails with its leader's node, so a standby for the local verifier is useless.
    # Followers are worthwhile only if prefilling the session again would take long.
    return session.max_followers if leader.config.following.pays(cost.reading(session.chain.position)) else 0


def find(leader: LeaderState, session: Session, now: float, moving: bool = False) -> int | None:
    """Return the link of a verifier that could continue the session and has spare capacity, or None.

    :param moving: the session is migrating there, so an existing follower is preferred.
    """
    assert session.verifier is not None
    followers = [link for link, _ in session.followers]
    links = destinations(leader, session, now)
    if not moving:
        links = [link for link in links if link not in followers]
        if not is_draining(leader, session.verifier.key[0]):
            links = [link for link in links if not is_too_busy_to_follow(leader, session, link)]
            links = [link for link in links if not is_too_slow_to_follow(leader, session, link)]
    machine = leader.links[session.verifier.key[0]].up.place
    others = [leader.links[link] for link in links]
    candidates = [
        FollowerCandidate(_load_fraction(each.load, moving), together=each.up.place == machine and not moving)
        for each in others
    ]
    next_leader = _next_leader(session)
    for link in links:
        if link in followers or (leader.links[link].node_id == next_leader and not moving):
            return link
    chosen = leader.config.following.choose(candidates, int.from_bytes(session.id[6:14], "big"))
    return None if chosen is None else links[chosen]


def destinations(leader: LeaderState, session: Session, now: float) -> list[int]:
    """Return the links of the other verifiers that could continue the session."""
    assert session.verifier is not None and session.answers is not None
    excluded = {session.verifier.key[0]} | session.failed_verifiers | session.doubted_verifiers
    excluded |= {link for link, at in session.full_verifiers.items() if now < at + RETRY_AFTER_S}
    max_context = session.verifier.max_context
    # Any verifier is better than one that is about to leave.
    needed = 0 if is_draining(leader, session.verifier.key[0]) else min(max_context, last_position(session))
    links = []
    for link, each in leader.verifiers.items():
        if link in excluded or not each.has(Feature.FOLLOWERS):
            continue
        if each.leaves or (each.load is not None and not each.load.room):
            continue
        offers = [o for o in each.offers(Role.VERIFIER) if o.max_context > session.chain.position + MAX_STANDBY_LAG]
        offers = [o for o in offers if reachable_position(session, o.max_context, max_context) >= needed]
        if any(may_continue(session, offer) and supports_session(session, each, offer) for offer in offers):
            links.append(link)
    return links


def _load_fraction(load: Capacity | None, moving: bool) -> float:
    """Return a verifier's load as a fraction. For a follower, which gets only idle time, this is the utilization. For a
    migration it is based on the session slots in use, because active sessions share each forward pass.
    """
    if load is None:
        return 0.0
    return load.sessions / (2 * (load.sessions + load.room)) if moving else (load.busy or 0) / FULL_UTILIZATION


def _next_leader(session: Session) -> bytes | None:
    """Return the node id of the next leader if this one fails (clause Q-41). A follower on that node also has the KV
    cache ready after a takeover (clause V-12).
    """
    if session.ballot is None:  # The session has no voters.
        return None
    members = tuple(session.ballot.members)
    return members[(session.view + 1) % len(members)]


def _send_follow(leader: LeaderState, session: Session, seat: VerifierHandle, now: float) -> None:
    """Send the tokens verified since the last FOLLOW, if they are worth a forward pass (clause L-15).

    Nothing is sent before ASSIGNED, while a FOLLOWED is pending, or to a destination that prefills for a migration.
    """
    missing = session.chain.position - seat.told
    if not seat.ready or seat.owed or seat.reads or not missing:
        return
    verifier = session.verifier
    moving = verifier is not None and (is_draining(leader, verifier.key[0]) or session.moves_to == seat.key[0])
    if missing < FOLLOW_BATCH_TOKENS and now < seat.told_at + FOLLOW_BATCH_S and not moving:
        return
    if moving and is_close(session, seat):
        return  # The session switches to this follower after the round, so it must be idle by then.
    if session.chain.position >= seat.max_context:
        dismiss(leader, session, seat)
        return
    leader.out.append(follow_up(session, seat))
    seat.owed, seat.told_at = 1, now


# ---------------------------------------------------------------- messages from followers


def from_follower(leader: LeaderState, session: Session, seat: VerifierHandle, message: object, now: float) -> None:
    """Handle a message from a follower. Raises PeerError for a protocol violation."""
    match message:
        case Assigned() if not seat.ready:
            check_assigned(session, message, leader.links[seat.key[0]].offers(Role.VERIFIER))
            seat.take(message)
            seat.told_at = now
        case Followed() if seat.owed and message.position <= seat.told:
            seat.owed -= 1
            seat.computed = message.position
            if not seat.step:  # the answer to ASSIGN
                leader.followed += 1
                leader.followed_after += now - seat.since
            # Unlike replicas may both be right (clause RP-2).
            if message.differs is not None and seat.target and session.profiles <= {seat.target.profile}:
                _report_mismatch(leader, session, seat, message.differs)
            elif abreast(session) is seat:  # With a standby ready, the verifier gets a shorter timeout.
                leader.out.append(SetTimer(("answer", session.id), now + MIN_TIMEOUT_S))
            update_followers(leader, session, now)
            if session.moves_to is not None or (session.verifier and is_draining(leader, session.verifier.key[0])):
                leader.mark_due(session)
        case Progress():
            if seat.reads and message.place:  # The destination has queued the session after all.
                session.full_verifiers[seat.key[0]] = now
                dismiss(leader, session, seat)
            elif seat.reads:
                seat.computed = message.computed
        case Error():
            gone(leader, session, seat, message.code, now)
            leader.note(f"a follower left: {message.text}", session.id)
        case _:
            raise unexpected(message, "V-1", "a follower")


def _report_mismatch(leader: LeaderState, session: Session, handle: VerifierHandle, at: int) -> None:
    """Warn that two verifiers with the same numeric profile disagree, and release the follower (clause L-18)."""
    assert session.answers is not None
    handles = [each for each in (session.verifier, handle) if each is not None]
    names = [leader.links[each.key[0]].node_id.hex()[:8] for each in handles]
    text = (
        f"{' and '.join(names)} compute different tokens at position {at}; both claim to run "
        f"{session.answers.model!r} with the same numeric profile, so one of them is faulty"
    )
    leader.note(text, session.id)
    session.doubted_verifiers.add(handle.key[0])
    dismiss(leader, session, handle)


def gone(leader: LeaderState, session: Session, seat: VerifierHandle, code: int | None, now: float) -> None:
    """Remove a follower whose channel has ended. ``code`` is the error code, if there was one."""
    forget(leader, session, seat)
    if code is not None:
        failed(session, seat, code, now)


def failed(session: Session, seat: VerifierHandle, code: int, now: float) -> None:
    """Record a verifier's error, and whether the session may retry that verifier later (clause L-9)."""
    link, follows = seat.key[0], seat.followed or seat.told != ALL_TOKENS_SENT
    if code == ErrorCode.OVERLOADED and follows:
        session.full_verifiers[link] = now
    elif code == ErrorCode.PREFIX_UNKNOWN and link not in session.astray_verifiers:
        session.astray_verifiers.add(link)  # Allow one retry after a prefix mismatch.
        session.full_verifiers[link] = now
    else:
        session.failed_verifiers.add(link)


def on_capacity(leader: LeaderState, link: int, load: Capacity, now: float) -> None:
    """Handle a verifier's CAPACITY message, which reports its load or that it is draining (clause C-15)."""
    peer = leader.links.get(link)
    if peer is None or load.role != Role.VERIFIER:
        return
    arriving = sum([session.moves_to == link for session in leader.sessions.values()])
    peer.load = load
    own_sessions = len(peer.served) + arriving + (link in leader.probes and not peer.has(Feature.PROBES))
    peer.foreign_sessions = max(load.sessions - own_sessions, 0)
    standbys = [(key, handle.session) for key, handle in leader.seats_at(link) if key in handle.session.followers]
    if load.leaving_ms is None:  # A migrating session expects its destination to be busy.
        standbys = [(key, session) for key, session in standbys if session.moves_to != link]
    busy = (load.busy or 0) > FULL_UTILIZATION * leader.config.following.most_busy
    if busy and load.leaving_ms is None:  # Release one at a time, starting with the shortest prefill.
        standbys = sorted(standbys, key=lambda each: each[1].chain.position)[:1]
    if busy or load.leaving_ms is not None:
        for key, session in standbys:
            dismiss(leader, session, session.followers[key])
    if load.leaving_ms is not None:
        for session in leader.served_at(link):
            update_followers(leader, session, now)
