"""Keep the sessions of one verifier in step while the leader's own drafter takes turns with it.

Left alone, they fall into groups that draft while the others are verified, on the same cores, and each pass streams all
weights for a part of them. So a batch waits for all verdicts, drafts one depth at a time for all its sessions, and then
sends their requests together. It takes the likeliest drafts of all sessions.
"""

from __future__ import annotations

from dsdproto._scheduler import tuning
from dsdproto._scheduler.batch import draft_counts
from dsdproto._scheduler.planner import BASELINE, Mode
from dsdproto.effects import LOCAL_NEAR as LOCAL_LINK
from dsdproto.policy.windows import Adaptive
from dsdproto.registry import Feature, Role
from dsdproto.roles.leader import _local_drafts
from dsdproto.roles.leader.rounds import candidates, first_nodes
from dsdproto.roles.leader.session import Session
from dsdproto.roles.leader.state import Batch, LeaderState
from dsdproto.trie import Subtree


def join(leader: LeaderState, session: Session) -> bool:
    """Add a session that is ready for its next round to its batch. Return False if it goes alone."""
    assert session.verifier is not None
    key = session.verifier.key[0], session.model
    if key not in leader.batches:
        if len(leader.links[key[0]].served) < 2 or not _is_member(session) or _is_split(leader, session.model):
            return False
        leader.batches[key] = Batch()
    elif not _is_member(session):
        return False
    leader.batches[key].ready[session.id] = session
    return True


def _is_member(session: Session) -> bool:
    """Return whether a session gets drafts from this node only. Its first round is not held back."""
    state = session.drafting
    is_local = state.mode in (Mode.TURNS, Mode.NONE) and state.decision is not BASELINE and not session.heads
    has_drafter = any(key[0] == LOCAL_LINK for key in session.drafters)
    return is_local and has_drafter and session.rounds > 0 and isinstance(session.window, Adaptive)


def _is_split(leader: LeaderState, model: str) -> bool:
    """Return whether the target has stages, whose machines are busy together only if sessions are out of step."""
    return any(offer.name == model for peer in leader.links.values() for offer in peer.offers(Role.STAGE))


def is_waiting(leader: LeaderState, batch: Batch, now: float) -> bool:
    """Return whether what the batch last waited for is still outstanding."""
    return batch.awaited is not None and _awaited_until(leader, batch.awaited, now) is not None


def wait_until(leader: LeaderState, link: int, batch: Batch, now: float) -> float | None:
    """Return until when the batch waits for a verdict or a draft step, which this may start. None: verify now."""
    sessions = list(batch.ready.values())
    planner = sessions[0].drafting.planner
    # The last one to answer is the best to watch, since this runs after every event.
    for other in reversed(leader.served_at(link)):
        if other.drafting.planner is planner and (deadline := _awaited_until(leader, other, now)):
            batch.awaited = other
            return deadline
    batch.awaited = _local_drafts.start_step(leader, sessions, now)
    return None if batch.awaited is None else _awaited_until(leader, batch.awaited, now)


def _awaited_until(leader: LeaderState, session: Session, now: float) -> float | None:
    if session.id not in leader.sessions or session.verifier is None or session.verifier.place:
        return None
    if (flight := session.in_flight) is None:
        deadline = max([each.step.deadline for each in session.drafters.values() if each.step], default=now)
    elif _is_member(session):  # It may be slow for its own reasons, such as a prefill after its preemption.
        deadline = flight.since + max(tuning.BATCH_TIMEOUT_S, tuning.BATCH_TIMEOUT_ROUNDS * session.pace)
    else:
        return None
    return deadline if now < deadline else None


def choose_drafts(leader: LeaderState, link: int, sessions: list[Session]) -> list[Subtree]:
    """Return the drafts that each of a batch's sessions verifies."""
    trees = [candidates(each, leader.links[link].has(Feature.TREES)) for each in sessions]
    reaches = [reach for _, reach in trees]
    if not any(reaches):
        return [subtree for subtree, _ in trees]
    rounds, rate = _local_drafts.batch_rounds(sessions, sum(map(len, reaches)))
    return [first_nodes(tree, count) for (tree, _), count in zip(trees, draft_counts(reaches, rounds, rate))]
