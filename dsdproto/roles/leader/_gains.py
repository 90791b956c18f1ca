"""Measure the speedup of speculative over target-only decoding, per verifier and drafter, mainly for status."""

from __future__ import annotations

from dataclasses import replace
from math import hypot, inf

from dsdproto._scheduler import tuning
from dsdproto._scheduler.drafter import Pairing
from dsdproto._scheduler.estimates import Finding
from dsdproto._scheduler.planner import DraftPlanner, Mode, Option
from dsdproto.policy._draft_speedup import Mean, Pace
from dsdproto.registry import Role
from dsdproto.roles.leader import _draft_head
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import Session, VerifierHandle
from dsdproto.roles.leader.state import LeaderState


def compare(
    leader: LeaderState, session: Session, seat: VerifierHandle, tokens: int, drafts: int, waited: float = 0.0
) -> None:
    """Update the speed that status reports with a round that yielded ``tokens`` tokens from ``drafts`` drafts.

    :param seat: the session's verifier.
    :param waited: seconds that the request was queued, which do not count.
    """
    # Skip rounds in which the user's own device was drafting.
    if session.guest_seat is not None and not session.guest_seat.gives_way:
        return
    verifier = leader.links[seat.key[0]]
    planner = session.drafting.planner
    speed = verifier.pace = verifier.pace or Pace()
    shared = session.drafting.sessions > 1
    # Skip targets as fast as message latency, the first round, and rounds shared with other sessions.
    if planner is None or planner.forward.single_row < tuning.MIN_PASS_S or seat.round == 1 or shared:
        return
    baseline_token_s = planner.forward.single_row + planner.overhead
    gain = planner.gain
    if session.drafters or session.heads:
        seconds = max(session.pace - waited, 0.0)  # Time since the previous verdict.
        gain.observe(tokens, baseline_token_s, seconds)
        speed.resting = session.drafting.mode is Mode.NONE  # All drafters are paused.
        speed.drafted = Mean(gain.seconds / gain.rounds, gain.tokens / gain.rounds, round(gain.rounds))
        active = [each for each in session.drafters.values() if not each.rests]
        # Attribute the round to the drafter on the verifier's machine if it is active, otherwise to all active ones.
        for drafter in [each for each in active if each.key[0] == seat.key[0] or each.takes_turns] or active:
            drafter.pairing.gain.observe(tokens, baseline_token_s, seconds)
        # Decide whether each remote drafter improves on what the verifier achieves by itself.
        for drafter in [each for each in session.drafters.values() if each.key[0] != seat.key[0]]:
            stats = drafter.pairing
            stats.added = stats.added.updated(*speedup_over_local_drafts(planner, verifier, drafter.entry.model, stats))
            # A paused drafter has no rounds of its own, only a measured acceptance rate and step time.
            measured = gain.error < inf and round(drafter.costs.acceptance.trials) >= tuning.TRIAL_ROUNDS
            if drafter.rests and measured and stats.added is Finding.UNKNOWN:
                expected = planner.speedup(Option(Mode.REMOTE, drafter.costs), planner.rounds())
                if expected < gain.speedup - 2.0 * gain.error or gain.finding is Finding.NO_GAIN:
                    stats.added = Finding.NO_GAIN
    # The target-only baseline covers the same rounds, so a change of load or context length is not seen as a speedup.
    speed.alone = Mean(gain.alone_s / gain.tokens if gain.tokens else baseline_token_s, 1.0, planner.forward.passes)


def speedup_over_local_drafts(
    planner: DraftPlanner, verifier: Peer, model: str, pairing: Pairing
) -> tuple[float, float]:
    """Return a drafter's measured speedup over the verifier with its own drafts, if any, and the standard error."""
    gain = pairing.gain
    head = _draft_head.speedup(verifier, verifier.default_target, planner.rounds())
    local_drafters = [(name, each) for (node, name), each in planner.pairings.items() if node == verifier.node_id]
    local_model, own = local_drafters[-1] if local_drafters else (None, Pairing())
    # Beside a draft head, the verifier's own drafter may never run.
    if not verifier.offers(Role.DRAFTER) or (head > 1.0 and own.gain.error == inf):
        return gain.speedup / head, gain.error / head
    baseline = max(own.gain.speedup, head)
    if local_model == model:
        # The two were timed on different responses. On easier ones, the verifier's own drafter would gain more too.
        same_text = replace(own.drafter, acceptance=pairing.drafter.acceptance, second=pairing.drafter.second)
        baseline = max(baseline, planner.speedup(Option(Mode.TURNS, same_text), planner.rounds()))
    speedup = gain.speedup / baseline
    if local_model != model and own.drafter.step.samples and pairing.drafter.step.samples:
        # A gain beyond what their acceptance rates and step times explain comes from the text or the load.
        remote = planner.speedup(Option(Mode.REMOTE, pairing.drafter), planner.rounds())
        local = planner.speedup(Option(Mode.TURNS, own.drafter), planner.rounds())
        speedup = min(speedup, remote / max(local, 1.0))
    return speedup, speedup * hypot(gain.error / gain.speedup, own.gain.error / own.gain.speedup)


def planner_for(leader: LeaderState, verifier: Peer) -> DraftPlanner:
    """Return the measurements of a verifier's current target. They are empty if there are none."""
    return leader.planners.get((verifier.node_id, verifier.default_target)) or DraftPlanner()
