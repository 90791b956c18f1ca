"""Load balancing: migrate running sessions to a less loaded verifier (SPEC.md, clause L-17).

The destination (``session.moves_to``) first joins as a *follower*, a standby verifier that builds the session's KV
cache, and takes over between two rounds. A *seat* is one verifier's state in one session. ``placement`` holds the
thresholds, and ``balance.uneven`` the first and latest time at which each link's verifier was found too slow.

Scheduled verifiers are compared by their completion time estimates. Others have no probes, so an idle one is assumed
to be as fast as the session's.
"""

from __future__ import annotations

from dataclasses import replace
from heapq import nsmallest

from dsdproto._scheduler import tuning
from dsdproto.policy.cost import CostModel
from dsdproto.policy.placement import Stay
from dsdproto.policy.transfer import Transferring
from dsdproto.registry import Feature
from dsdproto.roles.leader import _scheduling, changing_over, following
from dsdproto.roles.leader.session import Session, VerifierSeat
from dsdproto.roles.leader.state import LeaderState

LOOK_EVERY = 1.0
"""Minimum seconds between two checks, and between two migrations."""
LEAST_LEFT = 64
"""Minimum number of remaining tokens expected of a session, if its limit allows."""
WHOLE = 1 << 16
"""The value of ``busy`` in a verifier's load report that means 100% utilization."""
LONGEST = 30.0
"""Seconds after which a migration is canceled, so that another session can migrate."""


def look(leader: LeaderState, now: float, *, if_overdue: bool = False) -> None:
    """Start a migration if one is worthwhile. Checks at most once a second, and migrates one session at a time.

    :param if_overdue: also check if a verifier is overdue. Only a timer may pass this, since a check is expensive.
    """
    balance, placement = leader.balance, leader.config.placement
    overdue = if_overdue and any(_is_overdue(each) for each in leader.sessions.values())
    if placement is None or (now < balance.looked + LOOK_EVERY and not overdue):
        return
    if sum([neighbour.load is not None for neighbour in leader.links.values()]) < 2:
        return
    balance.looked = now
    by_link: dict[int, list[Session]] = {}
    for session in leader.sessions.values():
        if session.moves_to is not None:
            must = session.verifier is not None and changing_over.leaves(leader, session.verifier.key[0])
            if now > balance.began + max(LONGEST, 2.0 * balance.prefill_s) and not must:
                _stay(leader, session, now)
            elif _is_overdue(session):
                arrive(leader, session, now)
                leader.mark_due(session)
            return
        if session.verifier is not None and session.verifier.ready and session.opened and session.finish is None:
            by_link.setdefault(session.verifier.key[0], []).append(session)
    # Tolerate gaps: a migration briefly makes the loads look equal, because its destination is busy with the prefill.
    balance.uneven = {
        link: times
        for link, times in balance.uneven.items()
        if link in by_link and now <= times[1] + max(placement.patience, LOOK_EVERY)
    }
    for link, sessions in by_link.items():
        if link in _scheduling.scheduled_links(leader):
            sessions = _cheapest_to_move(sessions, now - placement.rest)
        found = [better for session in sessions if (better := _better(leader, session, now)) is not None]
        if not found:
            continue
        _, session, to = max(found, key=lambda each: each[0])
        # All leaders see the imbalance at the same time, so add jitter.
        wait = placement.patience * (1.0 + session.id[-1] / 256)
        since, _ = balance.uneven.get(link, (now, now))
        balance.uneven[link] = since, now
        estimate = _estimate(leader, session, to)
        ratio = tuning.URGENT_RATIO if now >= since + LOOK_EVERY else 2.0 * tuning.URGENT_RATIO
        if not session.rounds:  # Its prefill is overdue, and the estimate only a lower bound.
            ratio = 1.0
        urgent = estimate is not None and estimate.here > ratio * estimate.there and not leader.served_at(to)
        if now < since + wait and not urgent:
            continue
        session.moves_to, balance.began = to, now
        balance.prefill_s = 0.0 if estimate is None else estimate.reading
        if not any(key[0] == to for key in session.followers):
            # Without PROGRESS, a verifier cannot report the end of its prefill. It follows, which is slower (V-16).
            says = leader.links[to].has(Feature.PROGRESS)
            following.begin(leader, session, to, now, moving=says)
        return


def _cheapest_to_move(sessions: list[Session], moved_before: float) -> list[Session]:
    """Return the few movable sessions that have the least to prefill."""
    movable = [each for each in sessions if each.max_followers and each.moved_at <= moved_before]
    movable = [each for each in movable if each.rounds or _is_overdue(each)]
    return nsmallest(tuning.MAX_COMPARED, movable, key=lambda each: each.chain.position)


def arrive(leader: LeaderState, session: Session, now: float) -> None:
    """Complete a migration if the destination is ready and still the better choice.

    Call it between two rounds, or in place of an overdue one.
    """
    seat, to, placement = session.verifier, session.moves_to, leader.config.placement
    if seat is None or to is None or placement is None:
        return
    follower = next(follower for key, follower in session.followers.items() if key[0] == to)
    # A short prefill is reported only after a second (clause V-18).
    due = _is_overdue(session) and follower.ready and now >= leader.balance.began + leader.balance.prefill_s
    if not due and not _is_ready(session, follower):
        return
    if not _still_better(leader, session, seat.key[0], to):
        _stay(leader, session, now)
        return
    _time_migration(leader, to, now)
    session.moves_to = None
    session.moved_at = leader.balance.looked = now  # Let the measurements reflect this migration before the next.
    changing_over.leave(leader, session, seat, now, follower)


def _is_overdue(session: Session) -> bool:
    return session.drafting.planner is not None and session.drafting.planner.times.lateness > 1.0


def _time_migration(leader: LeaderState, to: int, now: float) -> None:
    if leader.balance.prefill_s:
        leader.links[to].migration.observe(now - leader.balance.began, leader.balance.prefill_s, decay=0.5)
        leader.balance.prefill_s = 0.0


def _is_ready(session: Session, follower: VerifierSeat) -> bool:
    """Return whether the destination verifier has prefilled the session."""
    if follower.reads:  # the last position belongs to its first VERIFY
        return follower.ready and follower.computed >= follower.told - 1
    return changing_over.is_close(session, follower)


def _still_better(leader: LeaderState, session: Session, here: int, to: int) -> bool:
    """Return whether the destination is still the better choice. The prefill temporarily lengthened its rounds, so
    having fewer sessions also qualifies it.
    """
    placement, there, load = leader.config.placement, leader.links[to].load, leader.links[here].load
    assert placement is not None
    if there is not None and (not there.room or there.leaving_ms is not None):
        return False
    if changing_over.leaves(leader, here):
        return True
    if (estimate := _estimate(leader, session, to)) is not None:
        return estimate.saves > estimate.reading
    fewer = there is not None and load is not None and there.sessions < load.sessions
    return fewer or placement.uneven(_round(leader, here), _round(leader, to, here))


def _stay(leader: LeaderState, session: Session, now: float) -> None:
    """Cancel a migration. The destination stays on as a follower if the client allows that many."""
    to, session.moves_to, session.moved_at = session.moves_to, None, now
    if to is not None:
        _time_migration(leader, to, now)
    for seat in [seat for key, seat in session.followers.items() if key[0] == to]:
        seat.reads = False
        if len(session.followers) > session.max_followers:
            changing_over.dismiss(leader, session, seat)


def _better(leader: LeaderState, session: Session, now: float) -> tuple[float, Session, int] | None:
    """Return (seconds saved per second of prefill, the session, the destination's link), or None if migrating is not
    worthwhile.
    """
    placement, seat = leader.config.placement, session.verifier
    assert placement is not None and seat is not None
    if now < session.moved_at + placement.rest:
        return None
    if seat.key[0] in (scheduled := _scheduling.scheduled_links(leader)):
        links = [link for link in following.destinations(leader, session, now) if link in scheduled]
        return _best_scheduled(leader, session, links)
    if not session.rounds:
        return None
    to = following.find(leader, session, now, moving=True)
    if to is None:
        return None
    here, grown = seat.key[0], session.chain.position - len(session.contract.prompt)
    cost = leader.links[here].cost or CostModel()
    stay = Stay(
        here=_round(leader, here),
        there=_round(leader, to, here),
        tokens=session.tokens / session.rounds,
        left=min(session.contract.max_tokens - grown, max(grown, LEAST_LEFT)),  # assume that it is half done
        reading=cost.reading(session.chain.position),
    )
    return (stay.saves / max(stay.reading, 1e-9), session, to) if placement.pays(stay) else None


def _best_scheduled(leader: LeaderState, session: Session, links: list[int]) -> tuple[float, Session, int] | None:
    """See :func:`_better`. Of the verifiers on ``links``, choose the one that finishes the session first."""
    placement = leader.config.placement
    assert placement is not None
    if not session.max_followers or not (session.rounds or _is_overdue(session)):
        return None
    found = []
    for link in links:
        if (stay := _estimate(leader, session, link)) is None:
            continue
        neighbour = leader.links[link]
        transfers = neighbour.has(Feature.STATE) and Transferring().pays(_scheduling.uncached(leader, session, link))
        if transfers and session.rounds:
            stay = replace(stay, reading=stay.reading * min(neighbour.migration.estimate(tuning.PRIOR_TRANSFER), 1.0))
        # On an idle machine the prefill delays nobody, so any saving is enough.
        idle = not leader.served_at(link) and not neighbour.foreign_sessions
        if placement.pays(stay) or (idle and placement.uneven(stay.here, stay.there + stay.reading / stay.left)):
            found.append((stay.saves - stay.reading, stay.saves / max(stay.reading, 1e-9), link))
    if not found:
        return None
    _, value, link = max(found)
    return value, session, link


def _estimate(leader: LeaderState, session: Session, to: int) -> Stay | None:
    """Compare the session's verifier with another, in seconds per remaining token. None unless both are measured."""
    assert session.verifier is not None
    links = session.verifier.key[0], to
    if not set(links) <= set(_scheduling.scheduled_links(leader)):
        return None
    here, there = routes = [_scheduling.route_of(leader, session, link, session.model) for link in links]
    if not here.measured or not there.measured:
        return None
    response = _scheduling.response_of(session, routes)
    prefill_s = there.prefill_seconds(response)
    left = response.tokens
    return Stay(here.cost(response) / left, (there.cost(response) - prefill_s) / left, 1.0, left, prefill_s)


def _round(leader: LeaderState, link: int, known: int | None = None) -> float:
    """Return the seconds per round on a verifier. If this leader has no session there, assume the unloaded speed of
    the verifier on link ``known``, plus a queueing delay from the reported utilization.
    """
    cost, load = leader.links[link].cost, leader.links[link].load
    if cost is not None and cost.forward and leader.served_at(link):
        return cost.queue + cost.forward
    like = leader.links[link if known is None else known].cost
    busy = 0.0 if load is None else (load.busy or 0) / WHOLE
    return 0.0 if like is None else like.alone * (1.0 + busy / 2)  # On average a request arrives mid-pass.
