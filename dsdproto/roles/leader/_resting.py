"""Which of a session's drafters work, and which rest (SPEC.md, clauses L-19 and L-21).

Drafters are judged as a team: one person's slow phone says nothing about the drafters of another person's session.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from math import inf

from dsdproto.effects import Key
from dsdproto.policy._sharing import break_even
from dsdproto.policy._team import Team
from dsdproto.policy.lag import GIVE_UP, LagEstimator
from dsdproto.policy.pace import QUICK, Pace
from dsdproto.policy.worth import Worth
from dsdproto.roles.leader.session import DrafterSeat, Session, VerifierSeat
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Verdict

MOST_TEAMS = 256
"""That are remembered of one verifier."""


def give_way(leader: LeaderState, session: Session) -> None:
    """Let the session's guest rest while it shares the verifier with somebody who has no such help.

    Each draft token is a row of their common forward. Where all have guests, all gain more than that takes.
    """
    guest = session.guest_seat
    if guest is not None and session.verifier is not None:
        others = [other.guest_seat for other in leader.served_at(session.verifier.key[0]) if other is not session]
        guest.gives_way = any(other is None or not other.lag.keeps_up for other in others)


def _drafters(session: Session) -> list[DrafterSeat]:
    """Those that are judged. While its guest gives way, a session is like one without."""
    return [seat for seat in session.drafters.values() if not seat.gives_way]


def _names(session: Session) -> frozenset[Hashable]:
    return frozenset([seat.name for seat in _drafters(session)])


def _members_only(session: Session) -> bool:
    guest = session.guest_seat
    return guest is None or guest.gives_way


def _known_team(leader: LeaderState, session: Session) -> Team | None:
    """None: these drafters have not worked together for the session's target yet."""
    verifier = None if session.verifier is None else leader.links.get(session.verifier.key[0])
    if verifier is None or not session.drafters:
        return None
    # Until ASSIGNED comes, the target may be known only as the one that this verifier answered with last.
    return verifier.teams.get((session.model or session.contract.model or verifier.model or "", _names(session)))


def _team(leader: LeaderState, session: Session, seat: VerifierSeat) -> Team:
    """The team of a session that has just had a round."""
    verifier, key = leader.links[seat.key[0]], (session.model, _names(session))
    team = verifier.teams.pop(key, None) or Team((verifier.pace or Pace()).for_other_drafters())
    verifier.teams[key] = team
    if len(verifier.teams) > MOST_TEAMS:
        del verifier.teams[next(iter(verifier.teams))]
    return team


def recall_lag(leader: LeaderState, session: Session, drafter: DrafterSeat) -> None:
    """A drafter that has just been seated is expected to be as quick as in the team's last session."""
    team = _known_team(leader, session)
    known = None if team is None else team.lags.get(drafter.name)
    drafter.lag = (known or LagEstimator()).for_next_session()


def keep_lags(leader: LeaderState, session: Session) -> None:
    """The session is over."""
    team = _known_team(leader, session)
    if team is not None:
        team.lags = {drafter.name: drafter.lag for drafter in _drafters(session)}


def compare(
    leader: LeaderState, session: Session, seat: VerifierSeat, tokens: int, drafts: int, waited: float = 0.0
) -> None:
    """Learn whether drafts pay (L-19) from a round that brought ``tokens`` tokens and verified ``drafts`` nodes.

    :param waited: seconds that the request was kept waiting, for a prompt that was being read above all. That is
        nobody's pace.
    """
    verifier = leader.links[seat.key[0]]
    cost = verifier.cost
    assert cost is not None
    if _drafters(session):
        pace = _team(leader, session, seat).pace
    elif any(neighbour.drafts for neighbour in leader.links.values()):
        return  # The target is not alone while drafters work for others.
    else:
        pace = verifier.pace or Pace()
    if _members_only(session):
        verifier.pace = pace
    if session.rounds == 1:
        pace.begin()
    # A verifier's first forward also reads the end of the prefix, so its time says nothing about either pace.
    seconds = None if seat.round == 1 else max(session.pace - waited, 0.0)
    pace.observe(tokens, drafts, seconds, _names(session), cost.curve(1)[1], cost.crowd)


def time_forward(leader: LeaderState, session: Session, seat: VerifierSeat, verdict: Verdict) -> None:
    """Learn what a drafter on the verifier's node takes from the target."""
    verifier = leader.links[seat.key[0]]
    own = _own(session, seat)
    if own is None or not verdict.rows or not verdict.compute_us or session.rounds == 1:
        return
    if not own.rests:
        verifier.sharing.beside.observe(verdict.rows, verdict.compute_us / 1e6)
    elif verifier.drafts == 1:
        verifier.sharing.apart.observe(verdict.rows, verdict.compute_us / 1e6)


def _own(session: Session, seat: VerifierSeat) -> DrafterSeat | None:
    """The drafter on the verifier's node."""
    return next((drafter for drafter in _drafters(session) if drafter.key[0] == seat.key[0]), None)


def resting(leader: LeaderState, session: Session) -> bool:
    """Whether the session's verifier goes on alone for now."""
    team = _known_team(leader, session)
    return team is not None and team.pace.resting


def weigh(leader: LeaderState, session: Session, seat: VerifierSeat, added: Counter[int]) -> None:
    """Learn what each drafter adds to the others (L-21) from a round, of whose tokens ``added`` came from one alone."""
    if not _drafters(session):
        return
    verifier, team = leader.links[seat.key[0]], _team(leader, session, seat)
    assert verifier.cost is not None
    if team.pace.resting or verifier.cost.curve(1)[1] < QUICK:
        return
    own, working = _own(session, seat), []
    for drafter in _drafters(session):
        worth = team.worths.setdefault(drafter.name, Worth())
        if _members_only(session):
            leader.links[drafter.key[0]].worth = worth
        if not worth.resting:
            if drafter.rounds and drafter.lag.missed < GIVE_UP:  # it has read the prompt, and answers
                working.append((drafter, worth))
        elif drafter is own and team.break_even is not None and verifier.sharing.slowdown < team.break_even:
            worth.begin()  # Its rest has shown that it takes less from the target than was supposed.
        else:
            worth.rested()
    if len(working) < 2:
        return
    # A drafter on the verifier's node takes from the target what that computes with. It is spare where another one
    # brings as much in the time that this sets free.
    needed = inf
    if own is not None:
        forward = verifier.sharing.beside.forward
        others = [(other.lag, worth.added / max(worth.rounds, 1)) for other, worth in working if other is not own]
        needed = min(break_even(own.lag, lag, adds, forward) for lag, adds in others)
    spare = own if needed < inf and verifier.sharing.slowdown >= needed else None
    idle = []
    for drafter, worth in working:
        if worth.observe(0 if drafter is spare else added[drafter.entry.number]):
            idle.append((drafter, worth))
    if idle:
        # One at a time, the slowest first: what two of them proposed alike was added by neither.
        drafter, worth = max(idle, key=lambda one: (one[0] is spare, one[0].lag.lag))
        worth.sleep()
        if drafter is own:
            team.break_even = needed if drafter is spare else None
        for _, worth in working:
            if not worth.resting:
                worth.begin()


def limits(leader: LeaderState, session: Session, key: Key) -> tuple[int, int]:
    """Credit and window for one of the session's drafters from here on; no credit while it rests."""
    credit, window = session.window.limits(leader.config.credit, leader.config.window)
    team, drafter = _known_team(leader, session), session.drafters.get(key)
    if drafter is not None and drafter.gives_way:
        return 0, window
    if team is None:
        return credit, window
    rests = drafter is not None and _rests(team, drafter) and _others_work(team, session)
    # A rest of a few rounds must not keep drafters from reading a prompt while the target does: that may take minutes.
    all_rest = team.pace.resting and (team.pace.judged or session.rounds > 0)
    return 0 if rests or all_rest else credit, window


def _rests(team: Team, drafter: DrafterSeat) -> bool:
    worth = team.worths.get(drafter.name)
    return worth is not None and worth.resting


def _others_work(team: Team, session: Session) -> bool:
    """Whether a drafter that does not rest brings drafts: it may have a long prompt to read, or have fallen silent."""
    return any(not _rests(team, other) and other.lag.keeps_up for other in _drafters(session))
