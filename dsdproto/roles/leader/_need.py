"""What a leader notes of its verifiers to say how many its load would need (:mod:`dsdproto.policy._need`)."""

from __future__ import annotations

from dsdproto.policy._need import DRAFTED, LEAST, Load, Need
from dsdproto.roles.leader.session import Session, VerifierSeat
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Verdict

MOST_TARGETS = 64
"""That are remembered: their names come from peers."""


def verifiers_needed(leader: LeaderState, now: float) -> float:
    """For the sessions of all targets together; fractional, and above 0."""
    by_target: dict[str, list[Session]] = {}
    for session in leader.sessions.values():
        by_target.setdefault(_target(leader, session), []).append(session)
    needs = [leader.needs.get(name, Need()).verifiers(_load(each), now) for name, each in by_target.items()]
    return max(sum(needs), LEAST)


def drafters_needed(leader: LeaderState) -> float:
    """For the sessions whose clients allow drafts; fractional."""
    return sum([session.max_drafters > 0 for session in leader.sessions.values()]) / DRAFTED


def computed(leader: LeaderState, session: Session, seat: VerifierSeat, verdict: Verdict, now: float) -> None:
    """Learn from a verdict whose rows were all computed."""
    need, said = _need(leader, session), leader.links[seat.key[0]].load
    if said is not None and said.room:
        need.places = said.sessions + said.room
    if session.rounds == 1 and not session.view:  # After a takeover the prompt is no new load.
        need.read(len(session.contract.prompt) - session.cached, now)
    if verdict.rows and verdict.compute_us:
        need.forward(verdict.rows, verdict.compute_us / 1e6)
        need.widest = max(seat.max_nodes + 1, verdict.rows, need.widest)


def waits(leader: LeaderState, session: Session, link: int) -> None:
    """The verifier behind ``link`` has no room for the session: note how much it holds."""
    there, said = leader.served_at(link), leader.links[link].load
    inside = [each for each in there if each.verifier is not None and each.verifier.ready and not each.verifier.place]
    if inside:
        # Other leaders' sessions are taken to be like this one's, and as many of them to wait.
        times = 1.0 if said is None else max(1.0, said.sessions / len(there))
        tokens = sum([each.chain.position for each in inside])
        _need(leader, session).full = Load(round(times * len(inside)), round(times * tokens))


def _need(leader: LeaderState, session: Session) -> Need:
    name = _target(leader, session)
    if name not in leader.needs:
        if len(leader.needs) >= MOST_TARGETS:
            del leader.needs[next(iter(leader.needs))]
        leader.needs[name] = Need()
    return leader.needs[name]


def _target(leader: LeaderState, session: Session) -> str:
    """A session that asks for any target, and has none yet, is counted with the latest."""
    return session.model or session.contract.model or next(reversed(leader.needs), "")


def _load(sessions: list[Session]) -> Load:
    rounds, drafts = sum([each.rounds for each in sessions]), sum([each.verified for each in sessions])
    return Load(len(sessions), sum([each.chain.position for each in sessions]), 1 + drafts / max(rounds, 1))
