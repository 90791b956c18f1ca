"""Drafts from the leader's own node: its draft model, one step at a time between forward passes, or n-gram lookup.

A drafter that shares cores with the target may take turns with it: the leader requests a draft step, and verifies only
when another step would cost more time than it saves.
"""

from __future__ import annotations

from math import log2

from dsdproto._scheduler import tuning
from dsdproto._scheduler.lookup import Lookup
from dsdproto._scheduler.planner import BASELINE, Mode
from dsdproto._scheduler.speedup import round_value, value_after_drafting
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.effects import Tell
from dsdproto.policy._draft_context import tokens_to_prefill
from dsdproto.registry import Role
from dsdproto.roles._turns import Turn
from dsdproto.roles.leader._drafting import takes_turns
from dsdproto.roles.leader.rounds import reach_of
from dsdproto.roles.leader.session import MAX_DRAFTER_NUMBER, DrafterHandle, Session, Step, VerifierHandle
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import DrafterEntry

LOOKUP_MODEL = "ngram"


def schedule(leader: LeaderState, session: Session, drafter: DrafterHandle) -> None:
    """Tell the node's own drafter whether it runs freely or waits for its turns, if that has changed."""
    if drafter.takes_turns != takes_turns(session, drafter):
        # Unless it was paused, an earlier step may still be running.
        drafter.takes_turns, drafter.step, drafter.busy = not drafter.takes_turns, None, not drafter.rests
        leader.out.append(Tell(Role.DRAFTER, Turn(drafter.key[1], 0 if drafter.takes_turns else None)))


def take_turn(leader: LeaderState, session: Session, verifier: VerifierHandle, now: float) -> float | None:
    """Start another draft step if it is worth its time. Return until when to wait for it, or None to verify now."""
    # This needs an unpaused drafter, and a round after the first whose wait for drafts has not timed out.
    drafter = next((each for each in session.drafters.values() if each.takes_turns and not each.rests), None)
    planner = session.drafting.planner
    if drafter is None or planner is None or session.drafting.decision is None or not session.rounds or session.waited:
        return None
    if drafter.step is None and drafter.exhausted_at != session.chain.position:
        forward_s, costs = planner.forward.single_row, drafter.costs
        if nodes := _nodes_worth_expanding(session, verifier, drafter):
            expected_s = costs.step_seconds(forward_s) + costs.prefill_seconds(forward_s, drafter.unread)
            timeout_s = max(tuning.STEP_TIMEOUT_FACTOR * expected_s, tuning.MIN_STEP_TIMEOUT_S)
            drafter.step = Step(now, now + timeout_s, drafter.sent)
            leader.out.append(Tell(Role.DRAFTER, Turn(drafter.key[1], nodes)))
    return drafter.step.deadline if drafter.step is not None and now < drafter.step.deadline else None


def _nodes_worth_expanding(session: Session, verifier: VerifierHandle, drafter: DrafterHandle) -> int:
    """Return how many draft tree nodes the next step should expand, or 0 if verifying now is better.

    Compare the expected gain in tokens of verifying the current tree with that of drafting more first. Both follow from
    each node's acceptance probability, and from the duration of a verification round for each number of drafts.
    """
    state, costs = session.drafting, drafter.costs
    assert state.planner is not None and state.decision is not None
    if not len(session.trie):
        return 1
    subtree = session.trie.best_subtree(verifier.max_nodes)
    accept_probs = reach_of(session.trie, subtree)
    own = [index for index, node in enumerate(subtree.nodes) if node in drafter.known]
    parents = {subtree.parents[index] - 1 for index in own}
    leaves = [accept_probs[index] for index in own if index not in parents] or [1.0]
    round_s = state.planner.rounds(min(len(accept_probs) + 8, verifier.max_nodes), state.sessions)
    rate, acceptance = state.decision.speedup / round_s[0], costs.acceptance.estimate()
    row_s = costs.prefill_seconds(round_s[0], 1)
    step_s = costs.step_seconds(round_s[0]) + (state.sessions - 1) * row_s
    # Other sources mostly propose the same tokens, so the drafter has to beat them with its own.
    gain = value_after_drafting(round_s, [accept_probs[index] for index in own], rate, leaves[0], acceptance, step_s)
    if gain <= round_value(round_s, accept_probs, rate):
        return 0
    # Also expand the second leaf if its expected tokens outweigh the time of the extra rows.
    return 2 if len(leaves) > 1 and leaves[1] * acceptance > rate * (row_s + round_s[-1] / len(round_s)) else 1


def turn_done(leader: LeaderState, channel: int, now: float) -> None:
    """Time the step that has just ended, and let its session continue."""
    owner = leader.seats.get((LOCAL_LINK, channel))  # Find the session that uses this channel.
    drafter = None if owner is None else owner.session.drafters.get((LOCAL_LINK, channel))
    if owner is None or drafter is None or drafter.step is None:
        return
    costs, seconds = drafter.costs, now - drafter.step.started
    if drafter.sent == drafter.step.sent:
        drafter.exhausted_at = owner.session.chain.position
    if owner.session.drafting.sessions == 1 and not drafter.busy:
        if drafter.unread > tuning.MIN_PREFILL_TOKENS:  # The step included a prefill of that many tokens.
            costs.prefill.observe(max(seconds - costs.step.seconds, 0.0) / tokens_to_prefill(drafter.unread))
        elif seconds:
            costs.step.observe(seconds)
            costs.replayed = False
    drafter.step, drafter.unread, drafter.busy = None, 0, False
    leader.mark_due(owner.session)


def look_up(leader: LeaderState, session: Session) -> None:
    """Draft by n-gram lookup in place of the node's own drafter, while no draft model gives a speedup."""
    state, trie = session.drafting, session.trie
    decision = state.decision
    if decision is None or decision is BASELINE or decision.mode in (Mode.TURNS, Mode.CONCURRENT):
        return
    if decision.mode is Mode.REMOTE and decision.speedup >= tuning.MIN_MODEL_SPEEDUP:
        return
    if state.lookup is None:
        own = next((each for each in session.drafters.values() if each.key[0] == LOCAL_LINK), None)
        if own is None or len(session.entries) >= MAX_DRAFTER_NUMBER:
            return
        number = len(session.entries) + 1
        session.entries[number] = DrafterEntry(number=number, node_id=own.entry.node_id, model=LOOKUP_MODEL)
        state.lookup, state.lookup_number = Lookup(), number
    state.lookup.extend(session.chain.tokens_from(len(state.lookup.tokens)))
    if drafts := state.lookup.propose():
        # The draft tree takes negative log probabilities, in units of 1/16 bit.
        costs = [max(round(-16 * log2(probability)), 1) for _, probability in drafts]
        trie.graft(trie.position, trie.digest, [token for token, _ in drafts], None, state.lookup_number, costs)
