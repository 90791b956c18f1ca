"""Route each session to the verifier with the earliest estimated completion time.

The candidates are the verifiers in ``leader.preferred``, which `dsdp up` sets. If that is empty, all verifiers are
candidates, unless a custom router is configured.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from heapq import nsmallest

from dsdproto._scheduler import tuning
from dsdproto._scheduler.completion import Response, Route, choose_route
from dsdproto._scheduler.drafter import DrafterEstimate, by_model
from dsdproto._scheduler.estimates import Finding
from dsdproto._scheduler.planner import DraftPlanner, Mode, Option
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.policy.batching import PREFILL_CHUNK
from dsdproto.registry import Feature, Role
from dsdproto.roles.leader.config import _Scheduled
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Session, TargetInfo
from dsdproto.roles.leader.state import LeaderState


def scheduled_links(leader: LeaderState) -> list[int]:
    """Return the link ids of the candidate verifiers, or an empty list if there are fewer than two."""
    use_all = not leader.preferred and isinstance(leader.config.router, _Scheduled)
    links = [link for link, each in leader.verifiers.items() if use_all or each.node_id in leader.preferred]
    links = [link for link in links if leader.links[link].offers(Role.VERIFIER)]
    return links if len(links) > 1 else []


def is_private(leader: LeaderState, session: Session) -> bool:
    """Return whether a session must stay on one machine: under `dsdp up`, if its client allows no standby verifier."""
    return bool(leader.preferred) and not session.max_followers


def choose(leader: LeaderState, session: Session, targets: Sequence[tuple[int, TargetInfo]]) -> int:
    """Return the index of the (link, target) expected to finish ``session`` soonest. Index 0 is the default."""
    default = targets[0][0]
    if len(targets) == 1 or default not in scheduled_links(leader):
        return 0
    routes = [route_of(leader, session, link, target.model) for link, target in targets]
    # A verifier that cannot be probed needs a session now and then, or a bad estimate would last forever.
    expired = routes[0].age > tuning.MAX_PROBE_INTERVAL_S and not leader.links[default].has(Feature.PROBES)
    if not leader.preferred and (expired or routes[0].planner.forward.single_row < tuning.MIN_PASS_S):
        return 0
    uncached = [route.uncached for route in routes]
    if is_private(leader, session):  # Load must not spread the turns of a private chat over several machines.
        if min(uncached) < max(uncached):
            return uncached.index(min(uncached))
        routes = [replace(route, sessions=0, queued=0) for route in routes]
    response = response_of(session, routes)
    # Also count the chat's expected later turns, since they will run where its KV cache is.
    future_tokens = min(int(tuning.LATER_TURNS_SHARE * min(uncached)), tuning.HORIZON_TOKENS)
    return choose_route(routes, replace(response, tokens=response.tokens + future_tokens))


def response_of(session: Session, routes: Sequence[Route]) -> Response:
    """Estimate a session's remaining work (context length, tokens to generate), to compare ``routes`` on."""
    generated = session.chain.position - len(session.contract.prompt)
    expected = max(generated, tuning.EXPECTED_TOKENS // 2) if generated else tuning.EXPECTED_TOKENS
    reference = max([route.planner.forward for route in routes], key=lambda forward: forward.context)
    return Response(session.chain.position, max(min(session.contract.max_tokens - generated, expected), 1), reference)


def route_of(leader: LeaderState, session: Session, link: int, model: str) -> Route:
    """Return the speed, load and cache state that ``session`` has, or would have, on the verifier on ``link``."""
    others = [each for each in leader.served_at(link) if each is not session]
    planner = leader.planner_at(link, model)
    profiles = _profiles(leader.links[link], model)
    return Route(
        planner,
        uncached=uncached(leader, session, link),
        sessions=len(others) + leader.links[link].foreign_sessions,
        queued=sum([uncached(leader, each, link) for each in others]),
        drafts=_draft_options(leader, session, link, planner),
        shares_prefill=bool(profiles) and session.max_followers > 0 and leader.links[link].has(Feature.ASSIST),
        age=leader.now - planner.measured_at,
        profiles=profiles,
    )


def uncached(leader: LeaderState, session: Session, link: int) -> int:
    """Return the positions of a session that the verifier on ``link`` has yet to prefill."""
    for handle in (session.verifier, *session.followers.values()):
        if handle is not None and handle.key[0] == link and handle.ready:
            return max(session.chain.position - handle.computed, 0)
    # Subtract the prefix that the verifier had cached when the session opened.
    return session.chain.position - session.held.get(leader.links[link].node_id, 0)


def _draft_options(leader: LeaderState, session: Session, verifier: int, planner: DraftPlanner) -> list[Option]:
    """Return the mode and cost of each drafter that a session could use with this verifier."""
    options = []
    for link, peer in leader.links.items() if session.max_drafters else ():
        offers = peer.offers(Role.DRAFTER)
        if not offers or peer.up.guest or offers[0].vocabulary_digest != session.contract.vocabulary_digest:
            continue
        name = peer.drafts_with or offers[0].name
        costs = by_model(planner.drafters, name, planner.drafters.get((peer.node_id, name)) or DrafterEstimate())
        if link == verifier:
            options.append(Option(Mode.TURNS if link == LOCAL_LINK else Mode.CONCURRENT, costs))
        elif peer.served.keys() <= {session.id} and (costs.step.samples or link == LOCAL_LINK):
            options.append(Option(Mode.REMOTE, costs))
    return options


def note_lateness(leader: LeaderState, link: int, now: float) -> None:
    """Raise the estimates of a verifier whose responses are overdue. A stalled machine sends nothing to measure."""
    waiting = [
        (max(session.in_flight.since, handle.heard), session)
        for session in leader.served_at(link)
        if (handle := session.verifier) is not None and not handle.place and session.in_flight is not None
    ]
    for since, session in nsmallest(tuning.MAX_COMPARED, waiting, key=lambda each: each[0]):
        _note_wait(leader, session, since, now)


def _note_wait(leader: LeaderState, session: Session, since: float, now: float) -> None:
    """Raise a verifier's slowdown factor if this session has waited much longer than expected for a response."""
    handle = session.verifier
    assert handle is not None and session.in_flight is not None
    if now < since + tuning.TICK_S:
        return
    route = route_of(leader, session, handle.key[0], session.model)
    if not route.measured or (route.uncached and not route.planner.knows_prefill):
        return
    position_s = route.position_seconds(response_of(session, [route])) / route.planner.lateness
    rows = (1 + len(session.in_flight.subtree.tokens)) * (1 + route.sessions)
    expected_s = route.planner.forward.seconds(rows) + route.delay
    positions_per_report = PREFILL_CHUNK + tuning.PROGRESS_INTERVAL_S / position_s
    if not leader.links[handle.key[0]].has(Feature.PROGRESS):
        positions_per_report = session.chain.position
    expected_s += min(route.uncached + route.queued + handle.forced, positions_per_report) * position_s
    lateness = (now - since) / expected_s
    if route.uncached and not route.sessions:
        lateness = max(lateness, handle.position_s / position_s)
    if lateness > tuning.CHANGE_FACTOR:
        route.planner.lateness = max(route.planner.lateness, lateness)


def is_too_busy_to_follow(leader: LeaderState, session: Session, link: int) -> bool:
    """Return whether a machine is too busy to be the session's hot standby.

    It is if it verifies several sessions, or if it drafts for this one and keeping a copy of the KV cache would take
    over half of its time.
    """
    if leader.preferred and len(leader.links[link].served) > 1:  # Its load report needs seconds to show that.
        return True
    drafting = any(key[0] == link and not handle.pairing.redundant for key, handle in session.drafters.items())
    if not drafting or session.ballot is not None or link not in scheduled_links(leader):
        return False
    assert session.verifier is not None
    active, standby = [Route(leader.planner_at(each, session.model)) for each in (session.verifier.key[0], link)]
    if not active.measured or not standby.measured or active.planner.gain.finding is Finding.NO_GAIN:
        return False
    response = response_of(session, [active])
    token_s = active.token_seconds(response) / active.planner.gain.speedup
    left_s = response.tokens * token_s
    return (session.chain.position + response.tokens) * standby.position_seconds(response) > 0.5 * left_s


def is_too_slow_to_follow(leader: LeaderState, session: Session, link: int) -> bool:
    """Return whether a standby could never catch up, because it prefills slower than the verifier generates."""
    assert session.verifier is not None
    active, standby = [Route(leader.planner_at(each, session.model)) for each in (session.verifier.key[0], link)]
    if not active.measured or not standby.planner.knows_prefill:
        return False
    response = response_of(session, [active])
    return standby.position_seconds(response) > active.token_seconds(response)


def _profiles(peer: Peer, model: str) -> frozenset[bytes]:
    """Return the numeric profiles of a verifier's targets with this name, or of all if it is empty."""
    return frozenset([each.profile for each in peer.offers(Role.VERIFIER) if each.profile and model in ("", each.name)])


def shares_state(session: Session, one: Peer, other: Peer) -> bool:
    """Return whether two verifiers compute the same KV cache for a session, which needs one profile (clause ST-14)."""
    model = session.model or session.contract.model
    return bool(_profiles(one, model) & _profiles(other, model))


def may_assist(leader: LeaderState, session: Session, link: int) -> bool:
    """Return whether the verifier behind ``link`` may be helping with the session's prefill (clause PF-6)."""
    if session.rounds or not session.max_followers or session.verifier is None or session.verifier.key[0] == link:
        return False
    own = leader.links[session.verifier.key[0]]
    other = leader.links[link]
    return shares_state(session, own, other) and own.has(Feature.ASSIST) and other.has(Feature.ASSIST)
