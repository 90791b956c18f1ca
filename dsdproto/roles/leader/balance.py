"""Load balancing: migrate running sessions to a less loaded verifier (SPEC.md, clause L-17).

A migration starts once a verifier has been too slow for a configured time, or sooner if a much faster one is idle.
The destination joins as a standby (follower), builds the session's KV cache, and takes over between two rounds.
"""

from __future__ import annotations

from dataclasses import replace
from heapq import nsmallest

from dsdproto._scheduler import tuning
from dsdproto._scheduler.migration import Move, compare, plan_move
from dsdproto.policy._migration import MigrationCosts
from dsdproto.policy.transfer import TransferPolicy
from dsdproto.registry import Feature
from dsdproto.roles.leader import _failover, _followers, _scheduling
from dsdproto.roles.leader.session import Session, VerifierHandle
from dsdproto.roles.leader.state import LeaderState


def rebalance(leader: LeaderState, now: float, *, if_overdue: bool = False) -> None:
    """Start a migration if one is worthwhile. Checks at most once a second, and migrates one session at a time.

    :param if_overdue: check sooner if a verifier's response is late. Only a timer may pass this, as it is expensive.
    """
    balance, placement = leader.balance, leader.config.placement
    overdue = if_overdue and any(_is_overdue(each) for each in leader.sessions.values())
    if placement is None or (now < balance.looked + tuning.MIGRATION_INTERVAL_S and not overdue):
        return
    if sum([peer.load is not None for peer in leader.verifiers.values()]) < 2:
        return
    balance.looked = now
    by_link: dict[int, list[Session]] = {}
    for session in leader.sessions.values():
        if session.moves_to is not None:
            draining = session.verifier is not None and _failover.is_draining(leader, session.verifier.key[0])
            if now > balance.began + max(tuning.MIGRATION_TIMEOUT_S, 2.0 * balance.prefill_s) and not draining:
                _cancel_migration(leader, session, now)
            elif _is_overdue(session):
                complete_migration(leader, session, now)
                leader.mark_due(session)
            return
        if session.verifier is not None and session.verifier.ready and session.opened and session.finish is None:
            by_link.setdefault(session.verifier.key[0], []).append(session)
    # Tolerate gaps: a migration briefly makes the loads look equal, because its destination is busy with the prefill.
    gap_s = max(placement.patience, tuning.MIGRATION_INTERVAL_S)
    # By link, the first and the latest time at which its verifier was found too slow.
    balance.uneven = {link: seen for link, seen in balance.uneven.items() if link in by_link and now <= seen[1] + gap_s}
    for link, sessions in by_link.items():
        # Skip sessions that are in their cooldown after a migration.
        movable = [each for each in sessions if now >= each.moved_at + placement.rest]
        if not (found := (balance.propose or _propose)(leader, movable)):
            continue
        # Choose the move that saves the most time per second of prefill.
        session, move = max(found, key=lambda each: each[1].costs.saves / max(each[1].costs.reading, 1e-9))
        since, _ = balance.uneven.get(link, (now, now))
        balance.uneven[link] = since, now
        # For an overdue prefill, the estimate is only a lower bound.
        urgent = move.is_urgent(now - since) if session.rounds else move.idle
        # The imbalance must persist for a while. All leaders see it at the same time, so add jitter.
        if now < since + placement.patience * (1.0 + session.id[-1] / 256) and not urgent:
            continue
        session.moves_to, balance.began = move.link, now
        balance.prefill_s = move.prefill_s
        if not any(key[0] == move.link for key in session.followers):
            # Without PROGRESS, a verifier cannot report the end of its prefill.
            # It catches up as an ordinary standby instead, which is slower (V-16).
            _followers.add_follower(
                leader, session, move.link, now, moving=leader.links[move.link].has(Feature.PROGRESS)
            )
        return


def complete_migration(leader: LeaderState, session: Session, now: float) -> None:
    """Complete a migration if the destination is ready and still the better choice.

    Call it between two rounds, or in place of an overdue one.
    """
    handle, to, placement = session.verifier, session.moves_to, leader.config.placement
    if handle is None or to is None or placement is None:
        return
    follower = next(follower for key, follower in session.followers.items() if key[0] == to)
    # A short prefill is reported only after a second (clause V-18).
    due = _is_overdue(session) and follower.ready and now >= leader.balance.began + leader.balance.prefill_s
    if not due and not _is_ready(session, follower):
        return
    if not _still_better(leader, session, handle.key[0], to):
        _cancel_migration(leader, session, now)
        return
    _time_migration(leader, to, now)
    session.moves_to = None
    session.moved_at = leader.balance.looked = now  # Let the measurements reflect this migration before the next.
    _failover.switch_to_follower(leader, session, handle, now, follower)


def _is_overdue(session: Session) -> bool:
    """Return whether a response from the session's verifier is taking longer than predicted."""
    return session.drafting.planner is not None and session.drafting.planner.lateness > 1.0


def _time_migration(leader: LeaderState, to: int, now: float) -> None:
    """Record how long the migration to link ``to`` took, relative to its predicted prefill time."""
    if leader.balance.prefill_s:
        leader.links[to].migration.observe(now - leader.balance.began, leader.balance.prefill_s, decay=0.5)
        leader.balance.prefill_s = 0.0


def _is_ready(session: Session, follower: VerifierHandle) -> bool:
    """Return whether the destination has prefilled the tokens sent to it or, as an ordinary standby, has caught up."""
    if follower.reads:  # the last position belongs to its first VERIFY
        return follower.ready and follower.computed >= follower.told - 1
    return _failover.is_close(session, follower)


def _still_better(leader: LeaderState, session: Session, here: int, to: int) -> bool:
    """Return whether the destination still accepts sessions, and the source is draining or the move is worthwhile."""
    placement, destination = leader.config.placement, leader.links[to].load
    assert placement is not None
    if destination is not None and (not destination.room or destination.leaving_ms is not None):
        return False
    if _failover.is_draining(leader, here):
        return True
    if leader.balance.confirm is not None:
        return leader.balance.confirm(leader, session, to)
    estimate = _estimate(leader, session, to)
    return estimate is not None and (estimate.saves > estimate.reading or placement.pays(estimate))


def _cancel_migration(leader: LeaderState, session: Session, now: float) -> None:
    """Cancel a migration. The destination stays on as a follower if the client allows that many."""
    to, session.moves_to, session.moved_at = session.moves_to, None, now
    if to is not None:
        _time_migration(leader, to, now)
    for handle in [handle for key, handle in session.followers.items() if key[0] == to]:
        handle.reads = False
        if len(session.followers) > session.max_followers:
            _failover.dismiss(leader, session, handle)


def _propose(leader: LeaderState, sessions: list[Session]) -> list[tuple[Session, Move]]:
    """Return the best worthwhile move, if any, for each of the few sessions that have the least to prefill."""
    movable = [each for each in sessions if each.rounds or _is_overdue(each)]
    movable = [each for each in movable if not _scheduling.is_private(leader, each)]
    found = []
    for session in nsmallest(tuning.MAX_COMPARED, movable, key=lambda each: each.chain.position):
        links = _followers.destinations(leader, session, leader.now)
        if moves := [move for link in links if (move := _move(leader, session, link))]:
            found.append((session, max(moves, key=lambda move: move.costs.saves - move.costs.reading)))
    return found


def _move(leader: LeaderState, session: Session, to: int) -> Move | None:
    """Plan a migration to link ``to``, with a KV cache transfer if that helps. Return None if it is not worthwhile."""
    if leader.config.placement is None or (estimate := _estimate(leader, session, to)) is None:
        return None
    destination = leader.links[to]
    transfers = destination.has(Feature.STATE) and TransferPolicy().pays(_scheduling.uncached(leader, session, to))
    assert session.verifier is not None
    transfers &= _scheduling.shares_state(session, leader.links[session.verifier.key[0]], destination)
    transfer = destination.migration.estimate(tuning.PRIOR_TRANSFER) if transfers and session.rounds else 1.0
    return plan_move(
        leader.config.placement,
        to,
        estimate,
        transfer,
        idle=not destination.served and not destination.foreign_sessions,
    )


def _estimate(leader: LeaderState, session: Session, to: int) -> MigrationCosts | None:
    """Compare the session's verifier with the one on link ``to``. Return None if that one is not eligible."""
    assert session.verifier is not None
    source, destination = [
        _scheduling.route_of(leader, session, link, session.model) for link in (session.verifier.key[0], to)
    ]
    if leader.preferred and not (destination.measured and leader.links[to].node_id in leader.preferred):
        return None
    if not source.measured:  # Only a custom placement moves a session without a known gain.
        return MigrationCosts(here=0.0, there=0.0, tokens=1.0, left=1, reading=0.0)
    if not destination.measured:  # Outside `dsdp up`, a new verifier is usually a replica.
        destination = replace(destination, planner=source.planner)
    return compare(source, destination, _scheduling.response_of(session, [source, destination]))
