"""Apply the draft planner to sessions: feed it measurements, and turn its decisions into credit (L-19, L-21).

*Credit* is the number of draft tokens that a drafter may have outstanding; with none, it is paused (``rests``). A
*seat* is one worker's state in one session, and its ``key`` is (link, channel). ``LOCAL_NEAR`` is the link to the
leader's own node. A *guest* is a user's device that drafts only for that user's sessions. A *trial* runs a drafting
mode for a few rounds only to measure it. Targets faster than ``tuning.MIN_PASS_S`` are not planned for.
"""

from __future__ import annotations

from collections import Counter

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import DrafterCosts
from dsdproto._scheduler.forward_time import Contender
from dsdproto._scheduler.planner import BASELINE, Decision, DraftPlanner, Mode, Option, update_redundancy
from dsdproto.effects import LOCAL_NEAR, Key
from dsdproto.policy._draft_context import tokens_to_prefill
from dsdproto.policy.lag import GIVE_UP
from dsdproto.policy.windows import Adaptive
from dsdproto.policy.worth import Worth
from dsdproto.registry import Role
from dsdproto.roles.leader._scheduling import may_assist, uncached
from dsdproto.roles.leader.session import DrafterSeat, Session, VerifierSeat
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Verdict


def planner_of(leader: LeaderState, session: Session) -> DraftPlanner:
    """Return the planner for the session's verifier and target, and attach its measurements to the drafters."""
    if session.verifier is None or (link := session.verifier.key[0]) not in leader.links:
        return session.drafting.planner or DraftPlanner()
    planner = leader.planner_at(link, session.model or session.contract.model or leader.links[link].default_target)
    session.drafting.planned = leader.config.never_slower and planner.forward.passes > 0
    if planner is not session.drafting.planner:
        session.drafting.planner = planner
        for drafter in session.drafters.values():
            _bind(planner, session, drafter)
    return planner


def _bind(planner: DraftPlanner, session: Session, drafter: DrafterSeat) -> None:
    name = drafter.entry.node_id, drafter.entry.model
    if name not in planner.drafters:
        planner.forward.forget(_contender(session, drafter))
    drafter.costs = planner.costs_of(name)


def recall_lag(leader: LeaderState, session: Session, drafter: DrafterSeat) -> None:
    """Start a newly attached drafter from what was measured in earlier sessions."""
    _bind(planner_of(leader, session), session, drafter)
    drafter.lag = drafter.costs.lag.for_next_session()
    # A drafter does not report its prefix cache, which follows the same policy as a verifier's.
    drafter.unread = session.chain.position - max([session.cached, *session.held.values()])


def keep_lags(session: Session) -> None:
    """Keep the drafters' response times of a finished session for the next one."""
    for drafter in session.drafters.values():
        drafter.costs.lag = drafter.lag


def give_way(leader: LeaderState, session: Session) -> None:
    """Pause drafters that would slow down other sessions.

    A drafter that does not take turns drafts as if its cores were free. They are not while its node verifies for
    others, unless it was measured to leave that verifier's speed alone.
    A guest pauses while it shares the verifier with a session that has no guest: each draft token adds a row to their
    common forward pass. Where all have guests, all gain more than that costs.
    """
    for drafter in session.drafters.values():
        if leader.links[drafter.key[0]].does(Role.VERIFIER):
            drafter.gives_way = _competes(leader, session, drafter)
    guest = session.guest_seat
    if guest is not None and session.verifier is not None:
        others = [other.guest_seat for other in leader.served_at(session.verifier.key[0]) if other is not session]
        guest.gives_way = any(other is None or not other.lag.keeps_up for other in others)


def _competes(leader: LeaderState, session: Session, drafter: DrafterSeat) -> bool:
    link = drafter.key[0]
    if _contender(session, drafter) is Contender.REMOTE:
        return bool(leader.served_at(link)) or link in leader.probes
    if link == LOCAL_NEAR or len(leader.served_at(link)) < 2:
        return False
    return planner_of(leader, session).forward.slowdown(Contender.COLOCATED) > tuning.MAX_SHARED_SLOWDOWN


def _contender(session: Session, drafter: DrafterSeat) -> Contender:
    colocated = session.verifier is not None and drafter.key[0] == session.verifier.key[0]
    return Contender.COLOCATED if colocated or drafter.shares_cores else Contender.REMOTE


def _remote(session: Session) -> list[DrafterSeat]:
    drafters = session.drafters.values()
    return [each for each in drafters if not each.gives_way and _contender(session, each) is Contender.REMOTE]


# ---------------------------------------------------------------- measuring


def time_forward(leader: LeaderState, session: Session, seat: VerifierSeat, verdict: Verdict, seconds: float) -> None:
    """Record the duration of a forward pass whose rows were all computed. ``seconds``: since its VERIFY."""
    planner, state = planner_of(leader, session), session.drafting
    drafters = [each for each in session.drafters.values() if not each.rests and not each.takes_turns]
    running = tuple(sorted({_contender(session, each) for each in drafters}))
    # A paused drafter finishes its step first, and a verifier's first pass includes the end of the prefill.
    settled, state.running = set(state.running) <= set(running), running
    if seat.round % tuning.CONTEXT_ROUNDS == 2:
        contexts = [each.chain.position for each in leader.served_at(seat.key[0])]
        planner.forward.set_context(sum(contexts) // len(contexts))
    if seat.round == 1:
        planner.forward.expect_new_level()
    elif settled and verdict.rows and verdict.compute_us:
        seconds -= ((verdict.queue_us or 0) + (verdict.guess_us or 0)) / 1e6
        planner.observe_round(verdict.rows, verdict.compute_us / 1e6, max(seconds, 0.0), leader.now, running)
        planner.overhead = session.overhead
    if planner.forward.passes and seat.round > 1:
        planner.budget.earn(session.pace / planner.forward.single_row / state.sessions)


def weigh(leader: LeaderState, session: Session, seat: VerifierSeat, added: Counter[int]) -> None:
    """Record what each drafter adds to the others (L-21). ``added``: tokens that it alone proposed, by its number."""
    planner = session.drafting.planner
    remote = _remote(session) if planner is not None and planner.forward.single_row >= tuning.MIN_PASS_S else []
    active = [each for each in remote if not each.rests and each.rounds and each.lag.missed < GIVE_UP]
    update_redundancy(
        [(each.costs, added[each.entry.number]) for each in active if not each.costs.redundant],
        [each.costs for each in remote if each.costs.redundant],
    )
    for drafter in session.drafters.values():
        drafter.costs.behind |= len(drafter.lag.unanswered) >= tuning.REPLAN_ROUNDS
        if drafter.rests:  # Growing uncertainty is what earns it another trial.
            drafter.costs.acceptance.age(0.999)
            if _contender(session, drafter) is Contender.REMOTE:
                drafter.costs.step.age()
        if session.guest_seat is None:
            leader.links[drafter.key[0]].worth = Worth(resting=drafter.rests)


# ---------------------------------------------------------------- deciding


def after_round(leader: LeaderState, session: Session) -> None:
    """Continue a trial, or plan again if that is due."""
    state = session.drafting
    if state.decision is BASELINE and state.planner is not None:
        state.trial_rounds += 1
        if state.planner.forward.since_baseline and state.trial_rounds < tuning.TRIAL_ROUNDS:
            return
        # Grammars and other leaders can add rows to every pass. The attempt counts, or it would never end.
        state.planner.forward.baselines, state.planner.forward.since_baseline = state.planner.forward.baselines or 1, 0
    elif state.decision is not None and state.decision.trial:
        reading = state.decision.mode is Mode.REMOTE and all(each.lag.reading for each in _remote(session))
        state.trial_rounds += tuning.TRIAL_ROUNDS / tuning.MAX_TRIAL_ROUNDS if reading and not _slowed(session) else 1
        if state.trial_rounds < tuning.TRIAL_ROUNDS:
            return
    elif (
        state.planner
        and state.planner.forward.passes > tuning.WARM_UP_PASSES
        and session.rounds % tuning.REPLAN_ROUNDS != 1
    ):
        return
    plan(leader, session)


def _slowed(session: Session) -> bool:
    planner = session.drafting.planner
    return planner is not None and planner.forward.slowdown(Contender.REMOTE) > 1.05


def plan(leader: LeaderState, session: Session) -> None:
    """Decide where the session's drafts come from."""
    state, planner = session.drafting, planner_of(leader, session)
    state.decision, state.trial_rounds = None, 0.0
    if not leader.config.never_slower or session.verifier is None or planner.forward.single_row < tuning.MIN_PASS_S:
        return
    state.sessions = len(leader.served_at(session.verifier.key[0])) or 1
    if session.drafters or session.heads:
        end = len(session.contract.prompt) + session.contract.max_tokens
        left = min(max(end - session.chain.position, 1), tuning.HORIZON_TOKENS)
        explore = session.rounds > 0 and state.sessions == 1 and left > 2 * tuning.TRIAL_ROUNDS
        state.decision = planner.decide(_options(session), left, state.sessions, explore)
        state.stands_in = _needs_stand_in(session, planner, state.decision, left)


def _options(session: Session) -> list[Option]:
    # A redundant drafter stays paused in any mode, so what it might gain says nothing about the mode.
    options = [Option(Mode.REMOTE, _pooled(session, each)) for each in _working(session)]
    for drafter in session.drafters.values():
        if _contender(session, drafter) is Contender.COLOCATED and not drafter.gives_way:
            unread = drafter.unread if drafter.rests else 0
            if drafter.key[0] == LOCAL_NEAR:
                unread = tokens_to_prefill(unread)
            costs = _pooled(session, drafter)
            # Turns are scheduled inside a node. A fixed window is the user's own schedule.
            if drafter.key[0] == LOCAL_NEAR and isinstance(session.window, Adaptive):
                options.append(Option(Mode.TURNS, costs, unread))
            options.append(Option(Mode.CONCURRENT, costs, unread))
    return options


def _pooled(session: Session, drafter: DrafterSeat) -> DrafterCosts:
    """Return a drafter's costs, with what was measured of its model on the other side of the network."""
    side = _contender(session, drafter)
    for other in session.drafters.values():
        if other.entry.model == drafter.entry.model and _contender(session, other) is not side:
            return drafter.costs.pooled_with(other.costs)
    return drafter.costs


def _needs_stand_in(session: Session, planner: DraftPlanner, decision: Decision, tokens: int) -> bool:
    """Return whether the node's own drafter should take turns while the remote ones are prefilling, or silent."""
    if decision.mode is not Mode.REMOTE or not all(each.costs.behind for each in _working(session)):
        return False
    turns = [option for option in _options(session) if option.mode is Mode.TURNS]
    return any(planner.net_speedup(option, planner.rounds(), tokens) > 1.0 for option in turns)


def _working(session: Session) -> list[DrafterSeat]:
    return [each for each in _remote(session) if not each.costs.redundant] or _remote(session)


def resting(leader: LeaderState, session: Session) -> bool:
    """Return whether all draft models of the session are paused."""
    return session.drafting.mode is Mode.NONE


def takes_turns(session: Session, drafter: DrafterSeat) -> bool:
    """Return whether this drafter may run only when the leader gives it a turn, which a paused one never gets."""
    own = drafter.key[0] == LOCAL_NEAR and _contender(session, drafter) is Contender.COLOCATED
    return own and session.drafting.mode not in (None, Mode.CONCURRENT)


def limits(leader: LeaderState, session: Session, key: Key) -> tuple[int, int]:
    """Return credit and window for one of the session's drafters. A paused drafter has no credit."""
    credit, window = session.window.limits(leader.config.credit, leader.config.window)
    drafter, mode = session.drafters.get(key), session.drafting.mode
    if drafter is None:
        return credit, window
    if takes_turns(session, drafter):
        return credit if mode is Mode.TURNS or session.drafting.stands_in else 0, 1
    if _contender(session, drafter) is Contender.COLOCATED:
        return credit if mode in (None, Mode.CONCURRENT) and not drafter.gives_way else 0, window
    if may_assist(leader, session, key[0]):
        # Drafting would take the cores that compute the target's prefill.
        assert session.verifier is not None
        credit = min(credit, int(uncached(leader, session, session.verifier.key[0]) <= tuning.SHORT_PREFILL))
    spare = drafter.costs.redundant and any(not each.costs.redundant and each.lag.keeps_up for each in _remote(session))
    return credit if mode in (None, Mode.REMOTE) and not drafter.gives_way and not spare else 0, window
