"""Apply the completion time estimate to the verifiers that the leader schedules (``LeaderState.preferred``).

``session.held`` gives the prompt positions that each verifier had cached when the session opened. A *seat* is one
verifier's state in one session. A client that allows no followers (standby verifiers) allows only one verifier.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from heapq import nsmallest

from dsdproto._scheduler import tuning
from dsdproto._scheduler.completion import Response, Route, choose_route
from dsdproto._scheduler.estimates import DrafterCosts, Finding
from dsdproto._scheduler.planner import Mode, Option
from dsdproto.effects import LOCAL_NEAR
from dsdproto.policy.batching import PREFILL_CHUNK
from dsdproto.registry import Feature, Role
from dsdproto.roles.leader.session import Session
from dsdproto.roles.leader.state import LeaderState

PROGRESS_INTERVAL_S = 1.0
"""A verifier reports its prefill at most this often (clause V-18)."""


def scheduled_links(leader: LeaderState) -> list[int]:
    """Return the links of the scheduled verifiers, or none if there is no choice between them."""
    if len(leader.preferred) < 2:
        return []
    links = [
        link
        for link, each in leader.links.items()
        if each.node_id in leader.preferred and each.does(Role.VERIFIER) and each.offers(Role.VERIFIER)
    ]
    return links if len(links) > 1 else []


def choose(leader: LeaderState, session: Session, targets: Sequence[tuple[int, str]]) -> int:
    """Return the link of the verifier that is expected to finish ``session`` first.

    :param targets: link and model name of each candidate, in the order of ``leader.preferred``.
    """
    if len(targets) == 1:
        return targets[0][0]
    # The leader's own verifier is the default: with it, other machines cannot make the response slower.
    targets = sorted(targets, key=lambda target: target[0] != LOCAL_NEAR)
    routes = [route_of(leader, session, *target) for target in targets]
    if not session.max_followers:  # Load must not spread the turns of a private chat over several machines.
        uncached = [route.uncached for route in routes]
        if min(uncached) < max(uncached):
            return targets[uncached.index(min(uncached))][0]
        routes = [replace(route, sessions=0, queued=0) for route in routes]
    response = response_of(session, routes)
    later = min(int(tuning.LATER_TURNS_SHARE * min([route.uncached for route in routes])), tuning.HORIZON_TOKENS)
    return targets[choose_route(routes, replace(response, tokens=response.tokens + later))][0]


def response_of(session: Session, routes: Sequence[Route]) -> Response:
    """Return the work that is left of a session, for a comparison of ``routes``."""
    generated = session.chain.position - len(session.contract.prompt)
    expected = max(generated, tuning.EXPECTED_TOKENS // 2) if generated else tuning.EXPECTED_TOKENS
    reference = max([route.planner.forward for route in routes], key=lambda forward: forward.context)
    return Response(session.chain.position, max(min(session.contract.max_tokens - generated, expected), 1), reference)


def route_of(leader: LeaderState, session: Session, link: int, model: str) -> Route:
    """Describe the verifier on ``link`` as a place for ``session``, whether or not it is there already."""
    others = [each for each in leader.served_at(link) if each is not session]
    planner = leader.planner_at(link, model)
    return Route(
        planner,
        uncached=uncached(leader, session, link),
        sessions=len(others) + _foreign_sessions(leader, link),
        queued=sum([uncached(leader, each, link) for each in others]),
        drafts=_draft_options(leader, session, link, model),
        shares_prefill=session.max_followers > 0 and leader.links[link].has(Feature.ASSIST),
        age=leader.now - planner.times.measured_at,
    )


def _foreign_sessions(leader: LeaderState, link: int) -> int:
    neighbour = leader.links[link]
    if link == LOCAL_NEAR and leader.now < neighbour.foreign_since + tuning.MIN_FOREIGN_LOAD_S:
        return 0
    return neighbour.foreign_sessions


def uncached(leader: LeaderState, session: Session, link: int) -> int:
    """Return the positions of a session that the verifier on ``link`` has yet to prefill."""
    for seat in (session.verifier, *session.followers.values()):
        if seat is not None and seat.key[0] == link and seat.ready:
            return max(session.chain.position - seat.computed, 0)
    return session.chain.position - session.held.get(leader.links[link].node_id, 0)


def _draft_options(leader: LeaderState, session: Session, verifier: int, model: str) -> list[Option]:
    """Return the drafts that a session would have on a verifier, from what was measured with any verifier."""
    planners = [planner for (_, target), planner in leader.planners.items() if target == model]
    known = [(name, costs) for planner in planners for name, costs in planner.drafters.items()]
    options = []
    for link, neighbour in leader.links.items() if session.max_drafters else ():
        offers = neighbour.offers(Role.DRAFTER)
        if not offers or neighbour.up.guest or offers[0].vocabulary_digest != session.contract.vocabulary_digest:
            continue
        name = neighbour.drafts_with or offers[0].name
        own = [costs for each, costs in known if each == (neighbour.node_id, name)]
        costs = max(own, key=lambda each: each.step.samples) if own else DrafterCosts()
        rates = [costs.acceptance, *[other.acceptance for each, other in known if each[1] == name]]
        costs = replace(costs, acceptance=max(rates, key=lambda rate: rate.trials))
        if link == verifier:
            options.append(Option(Mode.TURNS if link == LOCAL_NEAR else Mode.CONCURRENT, costs))
        elif all(each is session for each in leader.served_at(link)) and (costs.step.samples or link == LOCAL_NEAR):
            options.append(Option(Mode.REMOTE, costs))
    return options


def note_lateness(leader: LeaderState, link: int, now: float) -> None:
    """Raise the estimates of a verifier whose responses are overdue. A stalled machine sends nothing to measure."""
    waiting = [
        (max(session.in_flight.since, seat.heard), session)
        for session in leader.served_at(link)
        if (seat := session.verifier) is not None and not seat.place and session.in_flight is not None
    ]
    for since, session in nsmallest(tuning.MAX_COMPARED, waiting, key=lambda each: each[0]):
        _note_wait(leader, session, since, now)


def _note_wait(leader: LeaderState, session: Session, since: float, now: float) -> None:
    seat = session.verifier
    assert seat is not None and session.in_flight is not None
    if now < since + tuning.TICK_S:
        return
    route = route_of(leader, session, seat.key[0], session.model)
    times = route.planner.times
    if not route.measured or (route.uncached and not times.knows_prefill):
        return
    position_s = route.position_seconds(response_of(session, [route])) / times.lateness
    rows = (1 + len(session.in_flight.subtree.tokens)) * (1 + route.sessions)
    expected_s = route.planner.forward.seconds(rows) + route.delay
    reported = PREFILL_CHUNK + PROGRESS_INTERVAL_S / position_s
    if not leader.links[seat.key[0]].has(Feature.PROGRESS):
        reported = session.chain.position
    expected_s += min(route.uncached + route.queued + seat.forced, reported) * position_s
    lateness = (now - since) / expected_s
    if route.uncached and not route.sessions:
        lateness = max(lateness, seat.position_s / position_s)
    if lateness > tuning.CHANGE_FACTOR:
        times.lateness = max(times.lateness, lateness)


def starves_drafter(leader: LeaderState, session: Session, link: int) -> bool:
    """Return whether following a session would take over half of a machine that is drafting for it."""
    drafting = any(key[0] == link and not seat.costs.redundant for key, seat in session.drafters.items())
    if not drafting or session.ballot is not None or link not in scheduled_links(leader):
        return False
    assert session.verifier is not None
    here, there = [Route(leader.planner_at(each, session.model)) for each in (session.verifier.key[0], link)]
    if not here.measured or not there.measured or here.planner.gain.finding is Finding.NO_GAIN:
        return False
    response = response_of(session, [here])
    token_s = here.token_seconds(response) / here.planner.gain.speedup
    left_s = response.tokens * token_s
    return (session.chain.position + response.tokens) * there.position_seconds(response) > 0.5 * left_s


def may_assist(leader: LeaderState, session: Session, link: int) -> bool:
    """Return whether the verifier behind ``link`` may be helping with the session's prefill (clause PF-6)."""
    if session.rounds or not session.max_followers or session.verifier is None or session.verifier.key[0] == link:
        return False
    own = leader.links[session.verifier.key[0]]
    other = leader.links[link]
    profiles = {offer.profile for offer in own.offers(Role.VERIFIER)} - {None}
    same_target = any(offer.profile in profiles for offer in other.offers(Role.VERIFIER))
    return same_target and own.has(Feature.ASSIST) and other.has(Feature.ASSIST)
