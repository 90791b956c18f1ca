"""Attach, time out, replace and release a session's workers: its verifier and drafters (SPEC.md, "Leader").

A lost verifier is replaced by a hot standby (follower) if there is one, and otherwise by a new assignment.
"""

from __future__ import annotations

from dataclasses import replace

from dsdproto._images import transfer_timeout_s
from dsdproto._scheduler.tuning import SESSIONS_PER_DRAFTER
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import CancelTimer, Key, Refuse, Send, SetTimer
from dsdproto.errors import PeerError
from dsdproto.registry import DetachReason, DismissReason, ErrorCode, Feature, Role, Scope
from dsdproto.roles.leader import _failover, _local_drafts, ending, shared_prefixes
from dsdproto.roles.leader._context_limits import is_outgrowing
from dsdproto.roles.leader._drafting import (
    limits,
    pause_contending,
    plan,
    restore_lag,
)
from dsdproto.roles.leader._gains import (
    planner_for,
)
from dsdproto.roles.leader._worker_selection import (
    assign_for,
    bind_target,
    check_assigned,
    choose_verifier,
    drafter_offer,
    order_drafters,
    sources_of,
    supports_contract,
)
from dsdproto.roles.leader.rounds import Outcome, advance_for
from dsdproto.roles.leader.session import MAX_DRAFTER_NUMBER, DrafterHandle, Session, TargetInfo, VerifierHandle
from dsdproto.roles.leader.shared_prefixes import drafter_domain
from dsdproto.roles.leader.state import ChannelOwner, LeaderState
from dsdproto.wire.groups import join_group
from dsdproto.wire.messages import Assigned, Attach, Detach, DrafterEntry, Error, Opened, Release

PROGRESS_INTERVAL_S = 5.0
"""Maximum seconds between a busy verifier's PROGRESS messages (clause V-18), and thus the minimum timeout."""
TIMEOUT_PER_POSITION_S = 0.25
"""Additional timeout, in seconds per prefix position, for a verifier that cannot report progress (clause L-8)."""
PAUSE_S = 2.0
"""A check that is this many seconds late shows that the leader itself was paused, which restarts the timeout."""
CHECK_INTERVAL_S = 20.0
"""Maximum seconds between checks. With a single one, a pause that ends just at the timeout would go unnoticed."""


def assign(
    leader: LeaderState,
    session: Session,
    now: float,
    last: Error | None = None,
    link: int | None = None,
) -> None:
    """Send ASSIGN to the verifier on ``link``, or else to the best one (clause L-1). ``last`` is the previous
    verifier's error, if any.
    """
    try:
        if last is not None and last.code == ErrorCode.GRAMMAR_INVALID and not session.opened:
            raise PeerError(ErrorCode.GRAMMAR_INVALID, last.clause, last.text)  # Every verifier would reject it.
        if link is None:
            link, _ = choose_verifier(leader, session)
    except PeerError as refusal:
        if not session.opened and session.client is not None:
            ending.drop(leader, session, DismissReason.SESSION_ENDED)
            # The last verifier's error is more useful to the client than "no verifier".
            leader.out.append(
                Refuse(*session.client, refusal) if last is None else _forward_error(session.client, last)
            )
        return
    # A verifier cannot also be the session's standby, so release any follower on that link.
    _failover.make_way(leader, session, link)
    key, sources = (link, leader.open_channel(link)), sources_of(session, leader.links, link)
    session.verifier = VerifierHandle(key, now)
    leader.seats[key] = ChannelOwner(Role.VERIFIER, session)
    leader.links[link].served[session.id] = session
    # Start the response timeout.
    _check_answer_by(leader, session, session.verifier, now + patience(leader, session, link), now)
    session.since = now if session.since is None else session.since
    leader.out.append(Send(*key, assign_for(leader.links[link], session, now, sources=sources)))
    shared_prefixes.record_prefix(leader, session, now)


def assigned(leader: LeaderState, session: Session, seat: VerifierHandle, message: Assigned, now: float) -> None:
    """Handle ASSIGNED: stop the no-verifier timeout and, for a new session, record the target model for OPENED.

    Raises PeerError if the verifier's target is not allowed for this session.
    """
    check_assigned(session, message, leader.links[seat.key[0]].offers(Role.VERIFIER))
    seat.take(message)  # Mark the verifier as ready, and store its limits.
    leader.latest_target = message.model
    session.verified_at = now
    session.orphan_since = None
    leader.out.append(CancelTimer(("verifier", session.id)))
    if not session.opened and session.client is not None:
        if session.answers is None:  # Under `quorum`, ENLIST has fixed it already.
            bind_target(leader, session, seat.key[0], TargetInfo(message.model, message.profile, message.profile_text))
        send_opened(leader, session)
    leader.mark_due(session)


def send_opened(leader: LeaderState, session: Session) -> None:
    """Send OPENED to the client once a verifier is ready.

    With `quorum` commits, also wait for the promises of a majority of the voters (clause Q-30).
    """
    ballot, verifier, answers = session.ballot, session.verifier, session.answers
    if session.opened or session.client is None or verifier is None or not verifier.ready or not session.may_commit:
        return
    assert answers is not None
    session.opened = True
    group = None if ballot is None else join_group(tuple(ballot.members))
    opened = Opened(
        position=session.chain.position,
        model=answers.model,
        profile=answers.profile,
        profile_text=answers.profile_text,
        group=group,
        view=None if group is None else session.view,
    )
    leader.out.append(Send(*session.client, opened))


def verifier_lost(leader: LeaderState, session: Session, text: str, now: float, error: Error | None = None) -> None:
    """Fail over to another verifier (clause L-4)."""
    _failover.unseat_verifier(leader, session)
    session.lost = text
    leader.out.append(CancelTimer(("drafts", session.id)))
    leader.note(f"verifier lost: {text}", session.id)
    if _failover.promote_follower(leader, session, now):
        leader.mark_due(session)
        return
    if session.opened:
        orphaned(leader, session, now)
    assign(leader, session, now, error)


def move_to_longer_context(leader: LeaderState, session: Session, verifier: VerifierHandle, now: float) -> bool:
    """Between rounds, reassign a session that is about to fill its verifier's context. Return whether it did."""
    if not is_outgrowing(session, verifier.max_context):
        return False
    no_better = {verifier.key[0]}
    for link, each in leader.verifiers.items():
        contexts = [offer.max_context for offer in each.offers(Role.VERIFIER) if offer.name == session.model]
        if each.leaves or max(contexts, default=0) <= verifier.max_context:
            no_better.add(link)
    try:
        link, _ = choose_verifier(leader, session, without=no_better)
    except PeerError:
        return False
    session.full_verifiers[verifier.key[0]] = now  # This also names it as a source of the KV cache.
    reassign(leader, session, verifier, link, now)
    return True


def reassign(leader: LeaderState, session: Session, verifier: VerifierHandle, link: int, now: float) -> None:
    """Release the session's verifier, and assign the session to the one on ``link``."""
    leader.out.append(Send(*verifier.key, Release()))
    _failover.unseat_verifier(leader, session)
    assign(leader, session, now, link=link)


def patience(leader: LeaderState, session: Session, link: int) -> float:
    """Return the response timeout: the seconds that a verifier may stay silent during a request (clause L-8)."""
    if (failover_timeout_s := _failover.failover_timeout(leader, session, link)) is not None:
        return min(failover_timeout_s, leader.config.answer_patience)
    if leader.links[link].has(Feature.PROGRESS):
        return max(leader.config.answer_patience, PROGRESS_INTERVAL_S)
    return leader.config.answer_patience + TIMEOUT_PER_POSITION_S * session.chain.position


def orphaned(leader: LeaderState, session: Session, now: float) -> None:
    """Start the timeout for a session that has no verifier (clause L-4)."""
    if session.orphan_since is None:
        session.orphan_since = now
        leader.out.append(SetTimer(("verifier", session.id), now + leader.config.verifier_patience))


def out_of_time(leader: LeaderState, session: Session) -> PeerError:
    """Return the error for a session that timed out waiting for a verifier."""
    text = (
        f"{session.lost or 'the verifier left'}; no verifier could continue {session.model or 'the response'} "
        f"within {leader.config.verifier_patience:g} s, so the stream stopped at position {session.chain.position}"
    )
    return PeerError(ErrorCode.VERIFIER_LOST, "L-4", text)


def answer_due(leader: LeaderState, session: Session, now: float) -> None:
    """Check the response timeout. A verifier that is connected but silent counts as lost (clause L-8)."""
    verifier = session.verifier
    if verifier is None:
        return
    requested_at, limit = _requested_at(session, verifier), patience(leader, session, verifier.key[0])
    if now > verifier.check_at + PAUSE_S:
        verifier.heard = now
    since = now if requested_at is None else max(requested_at, verifier.heard)
    if requested_at is None or now < since + limit:
        _check_answer_by(leader, session, verifier, since + limit, now)
        return
    text = f"the verifier gave no answer within {limit:g} s"
    leader.out.append(Refuse(*verifier.key, PeerError(ErrorCode.COMPUTE_FAILED, "L-8", text)))
    if _failover.abreast(session) is None:
        session.failed_verifiers.add(verifier.key[0])
    else:  # An up-to-date standby shortened the timeout, so allow a retry later.
        session.full_verifiers[verifier.key[0]] = now
    verifier_lost(leader, session, text, now)


def _check_answer_by(leader: LeaderState, session: Session, verifier: VerifierHandle, due: float, now: float) -> None:
    verifier.check_at = min(due, now + CHECK_INTERVAL_S)
    leader.out.append(SetTimer(("answer", session.id), verifier.check_at))


def _requested_at(session: Session, verifier: VerifierHandle) -> float | None:
    """Return the time from which the verifier's pending request can time out, or None if there is none."""
    if session.in_flight is not None:
        return session.in_flight.since
    return None if verifier.ready else verifier.since + transfer_timeout_s(session.contract)


def attach_drafters(leader: LeaderState, session: Session) -> None:
    """Attach compatible connected drafters, up to the limits (clause L-12)."""
    # Register all drafters first, because each one's credit depends on the others.
    drafters = _register_drafters(leader, session)
    pause_contending(leader, session)
    for drafter in drafters:
        restore_lag(leader, session, drafter)
    if drafters:
        plan(leader, session)
    for drafter in drafters:
        key, peer = drafter.key, leader.links[drafter.key[0]]
        caches = not drafter.guest and peer.has(Feature.REMEMBERING)
        drafter.remembers = session.remembered is not None and caches
        credit, window = drafter.last_sent = limits(leader, session, key)
        drafter.credit, drafter.attached_at = credit, leader.now
        attach = Attach(
            session=session.id,
            contract=session.contract,
            committed=session.committed,
            credit=credit,
            window=window,
            width=leader.config.width if peer.has(Feature.TREES) else 1,
            domain=session.remembered if drafter.remembers else None,
            cache_domain=drafter_domain(session) if caches else None,
            retention_s=session.retention_for(peer.up.features) if caches else None,
        )
        leader.out.append(Send(*key, attach))
        if credit:  # The drafter prefills the prompt while the target does.
            drafter.unread = 0
        _local_drafts.schedule(leader, session, drafter)


def _register_drafters(leader: LeaderState, session: Session) -> list[DrafterHandle]:
    """Select and register additional drafters, and return them. A guest (the user's own device) comes first."""
    drafters: list[DrafterHandle] = []
    registered = {seat.entry.node_id for seat in session.drafters.values()}
    if len(session.drafters) >= session.max_drafters and (session.guest is None or not session.max_drafters):
        return drafters
    busy = {link: neighbour.drafts for link, neighbour in leader.links.items()}
    candidates = order_drafters(session, leader.links, busy)
    for link in sorted(candidates, key=lambda link: not leader.links[link].up.guest):
        neighbour = leader.links[link]
        number = len(session.entries) + 1
        guest, full = neighbour.up.guest, len(session.drafters) >= session.max_drafters
        if (full and not guest) or number > MAX_DRAFTER_NUMBER:
            break
        offer = drafter_offer(neighbour.up.peer, session.contract)
        if offer is None or link in session.left_drafters or neighbour.node_id in registered:
            continue
        if neighbour.up.guest and neighbour.node_id != session.guest:
            continue
        if not supports_contract(session.contract, neighbour.up.features):
            continue
        entry = DrafterEntry(number=number, node_id=neighbour.node_id, model=neighbour.drafts_with or offer.name)
        if guest:
            if full:
                weakest = min(session.drafters.values(), key=lambda seat: (not seat.rests, seat.help))
                release_drafter(leader, session, weakest, "is replaced by the session's guest")
            # When the guest disconnects, replace it: with a cluster member, or with its own new link.
            session.passed_over = True
        elif neighbour.drafts >= SESSIONS_PER_DRAFTER and _has_member_with(session, entry.model):
            # If every session used every replica, all would fill up together, and scaling out would add no capacity.
            session.passed_over = True
            continue
        key = (link, leader.open_channel(link))
        registered.add(neighbour.node_id)  # One drafter for each identity, however many links it has.
        session.entries[number] = entry
        session.drafters[key] = DrafterHandle(key, entry, credit=0, guest=guest)
        session.drafters[key].shares_cores = leader.config.shared_cores and link == LOCAL_LINK
        leader.seats[key] = ChannelOwner(Role.DRAFTER, session)
        neighbour.drafts += 1
        drafters.append(session.drafters[key])
    return drafters


def _has_member_with(session: Session, model: str) -> bool:
    return any(drafter.entry.model == model and not drafter.guest for drafter in session.drafters.values())


def replace_drafter(leader: LeaderState, session: Session) -> None:
    """Replace a drafter that has left, if another one was skipped earlier."""
    if session.passed_over and session.wants_workers:
        attach_drafters(leader, session)


def attached(leader: LeaderState, session: Session, seat: DrafterHandle, model: str) -> None:
    """Handle ATTACHED. If the drafter reports a different model than expected, switch to that model's measurements
    (clause D-20).
    """
    # ATTACH competes with the start of the prefill on both machines. A verifier's rounds time the same link better.
    seconds = leader.now - seat.attached_at
    verifier_rtt = planner_for(leader, leader.links[seat.key[0]]).rtt
    seat.costs.observe_rtt(min(seconds, verifier_rtt.estimate(seconds)))
    leader.links[seat.key[0]].draft_failed = False
    if not model or model == seat.entry.model:
        return
    link = seat.key[0]
    seat.entry = session.entries[seat.entry.number] = replace(seat.entry, model=model)
    leader.links[link].drafts_with, leader.links[link].is_paused = model, None
    restore_lag(leader, session, seat)


def tell_the_end(leader: LeaderState, session: Session, outcome: Outcome, now: float) -> None:
    """Send the last block to drafters that may store the response, so that they learn how it ends (clause RM-4)."""
    for drafter in session.drafters.values():
        if drafter.remembers:
            steps = advance_for(drafter, session, outcome, (drafter.last_sent[0] or 1, drafter.last_sent[1]), now)
            leader.out += [Send(*drafter.key, advance) for advance in steps]


def release_drafter(leader: LeaderState, session: Session, seat: DrafterHandle, why: str = "was of no help") -> None:
    """Detach a drafter and exclude it from the session (clause D-13)."""
    leader.out.append(Send(*seat.key, Detach(reason=int(DetachReason.UNHELPFUL))))
    leader.note(f"drafter {seat.entry.number} {why} and is released", session.id)
    session.left_drafters.add(seat.key[0])
    ending.unseat_drafter(leader, session, seat.key)


def _forward_error(client: Key, said: Error) -> Refuse | Send:
    """Forward a verifier's refusal to the client, preserving even an unknown error code (clause L-3)."""
    if said.code not in ErrorCode._value2member_map_:
        return Send(*client, replace(said, message_type=None, offset=None))
    retry = None if said.retry_ms is None else said.retry_ms / 1000
    return Refuse(*client, PeerError(ErrorCode(said.code), said.clause, said.text, scope=Scope.SESSION, retry=retry))
