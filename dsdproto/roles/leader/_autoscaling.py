"""Collect verifier measurements and report how many workers the load needs (:mod:`dsdproto._scheduler.autoscaling`).

``leader.needs`` holds a capacity model for each target model. A *seat* is a verifier's state in one session; its
``place`` is the session's position in that verifier's queue, or 0. In a load report, ``room`` counts free sessions.
"""

from __future__ import annotations

from dsdproto._scheduler import tuning
from dsdproto._scheduler.autoscaling import CapacityModel, Load
from dsdproto.roles.leader.session import Session, VerifierSeat
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Verdict

MAX_TARGETS = 64
"""Maximum number of targets with stored measurements. The limit is needed because peers choose the names."""


def verifiers_needed(leader: LeaderState, now: float) -> float:
    """Return the number of verifiers needed for the sessions of all targets. It is fractional and above 0."""
    by_target: dict[str, list[Session]] = {}
    for session in leader.sessions.values():
        by_target.setdefault(_target(leader, session), []).append(session)
    needs = [leader.needs.get(name, CapacityModel()).verifiers(_load(each), now) for name, each in by_target.items()]
    return max(sum(needs), tuning.MIN_VERIFIERS)


def drafters_needed(leader: LeaderState) -> float:
    """Return the fractional number of drafters needed for the sessions that allow drafts."""
    return sum([session.max_drafters > 0 for session in leader.sessions.values()]) / tuning.SESSIONS_PER_DRAFTER


def computed(leader: LeaderState, session: Session, seat: VerifierSeat, verdict: Verdict, now: float) -> None:
    """Record the timing of a verdict whose rows were all computed, not served from a cache."""
    need, said = _need(leader, session), leader.links[seat.key[0]].load
    if said is not None and said.room:
        need.places = said.sessions + said.room
    if session.rounds == 1 and not session.view:  # After a takeover, the prompt is not new load.
        need.read(len(session.contract.prompt) - session.cached, now)
    if verdict.rows and verdict.compute_us:
        need.forward(verdict.rows, verdict.compute_us / 1e6)
        need.widest = max(seat.max_nodes + 1, verdict.rows, need.widest)


def waits(leader: LeaderState, session: Session, link: int) -> None:
    """Record the load of the verifier on ``link``, which is full and has queued the session."""
    there, said = leader.served_at(link), leader.links[link].load
    inside = [each for each in there if each.verifier is not None and each.verifier.ready and not each.verifier.place]
    if inside:
        # Assume that other leaders' sessions have the same sizes, and that the same fraction of them is queued.
        times = 1.0 if said is None else max(1.0, said.sessions / len(there))
        tokens = sum([each.chain.position for each in inside])
        _need(leader, session).full = Load(round(times * len(inside)), round(times * tokens))


def _need(leader: LeaderState, session: Session) -> CapacityModel:
    """Return the capacity model of the session's target, creating it if needed."""
    name = _target(leader, session)
    if name not in leader.needs:
        if len(leader.needs) >= MAX_TARGETS:
            del leader.needs[next(iter(leader.needs))]
        leader.needs[name] = CapacityModel()
    return leader.needs[name]


def _target(leader: LeaderState, session: Session) -> str:
    """Return the session's target name. An unassigned session that accepts any target counts toward the newest."""
    return session.model or session.contract.model or next(reversed(leader.needs), "")


def _load(sessions: list[Session]) -> Load:
    rounds, drafts = sum([each.rounds for each in sessions]), sum([each.verified for each in sessions])
    return Load(len(sessions), sum([each.chain.position for each in sessions]), 1 + drafts / max(rounds, 1))
