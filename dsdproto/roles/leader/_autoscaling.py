"""Collect verifier measurements and report how many workers the load needs (:mod:`dsdproto._scheduler.autoscaling`).

Each target model has its own capacity estimate.
"""

from __future__ import annotations

from dsdproto._scheduler import tuning
from dsdproto._scheduler.autoscaling import CapacityModel, Load
from dsdproto.policy._bounds import touch
from dsdproto.roles.leader.session import Session, VerifierHandle
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Verdict


def verifiers_needed(leader: LeaderState, now: float) -> float:
    """Return the number of verifiers needed for the sessions of all targets. It is fractional and above 0."""
    by_target: dict[str, list[Session]] = {}
    for session in leader.sessions.values():
        by_target.setdefault(_target(leader, session), []).append(session)
    linked = {each.node_id for each in leader.verifiers.values()}
    needed = 0.0
    for name, sessions in by_target.items():
        known = {key[0]: each.forward for key, each in leader.planners.items() if key[1] == name and each.rtt.samples}
        replicas = [each for node, each in known.items() if node in linked] or [*known.values()]
        rows = 1 + sum([each.verified for each in sessions]) / max(sum([each.rounds for each in sessions]), 1)
        load = Load(len(sessions), sum([each.chain.position for each in sessions]), rows)
        needed += leader.needs.get(name, CapacityModel()).verifiers(load, now, replicas)
    return max(needed, tuning.MIN_VERIFIERS)


def drafters_needed(leader: LeaderState) -> float:
    """Return the fractional number of drafters needed for the sessions that allow drafts."""
    return sum([session.max_drafters > 0 for session in leader.sessions.values()]) / tuning.SESSIONS_PER_DRAFTER


def record_verdict(
    leader: LeaderState, session: Session, verifier: VerifierHandle, verdict: Verdict, now: float
) -> None:
    """Record the limits and the prefill that a verdict shows."""
    capacity, report = _capacity_model(leader, session), leader.links[verifier.key[0]].load
    if report is not None and report.room:
        capacity.max_sessions = report.sessions + report.room  # Current sessions plus free capacity.
    if session.rounds == 1 and not session.view:  # After a takeover, the prompt is not new load.
        capacity.record_prefill(len(session.contract.prompt) - session.cached, now)
    capacity.max_rows = max(verifier.max_nodes + 1, verdict.rows or 0, capacity.max_rows)


def record_queued(leader: LeaderState, session: Session, link: int) -> None:
    """Record the load of the verifier on ``link``, which is full and has queued the session."""
    assigned, report = leader.served_at(link), leader.links[link].load
    # Sessions that are running there, and so have no place in its queue.
    admitted = [
        each for each in assigned if each.verifier is not None and each.verifier.ready and not each.verifier.place
    ]
    if admitted:
        # Assume that other leaders' sessions have the same sizes, and that the same fraction of them is queued.
        scale = 1.0 if report is None else max(1.0, report.sessions / len(assigned))
        tokens = sum([each.chain.position for each in admitted])
        _capacity_model(leader, session).full = Load(round(scale * len(admitted)), round(scale * tokens))


def _capacity_model(leader: LeaderState, session: Session) -> CapacityModel:
    """Return the capacity model of the session's target, creating it if needed."""
    return touch(leader.needs, _target(leader, session), CapacityModel, tuning.MAX_VERIFIERS)


def _target(leader: LeaderState, session: Session) -> str:
    """Return the session's target name. An unassigned session that accepts any target counts toward the newest."""
    return session.model or session.contract.model or next(reversed(leader.needs), "")
