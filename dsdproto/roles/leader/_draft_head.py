"""Request tokens (*guesses*) from a verifier's draft head and add them to the draft trie (spec/guesses.md).

A draft head is a small predictor built into the target model. A ``Peer`` is the leader's record of a connected
peer, and a ``VerifierHandle`` is that verifier's state in one session.
"""

from __future__ import annotations

from dsdproto._scheduler.draft_head import DraftHeadStats
from dsdproto._scheduler.planner import DraftPlanner
from dsdproto.errors import PeerError
from dsdproto.policy.acceptance import UNSCORED
from dsdproto.registry import ErrorCode, Feature, Role
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.session import MAX_DRAFTER_NUMBER, HeadDraft, Session, VerifierHandle
from dsdproto.session import check_token_ids
from dsdproto.wire.messages import DrafterEntry, Verdict

DRAFT_HEAD_MODEL = "draft head"
"""Model name under which a draft head is listed among a session's drafters."""


def offered(verifier: Peer, session: Session) -> int:
    """Return the maximum number of guesses that the verifier offers for the session's target."""
    if not verifier.has(Feature.GUESSES):
        return 0
    return next((offer.guesses or 0 for offer in verifier.offers(Role.VERIFIER) if offer.name == session.model), 0)


def wanted(verifier: Peer, session: Session, seat: VerifierHandle, planner: DraftPlanner) -> int:
    """Return the number of guesses to request in the next VERIFY."""
    limit = min(offered(verifier, session), seat.max_nodes)
    if not limit or not session.max_drafters or not _drafter_number(verifier, session):
        return 0
    cost, policy = verifier.cost_of(session.model), verifier.heads.setdefault(session.model, DraftHeadStats())
    return policy.count(planner.rounds(limit), cost.price, planner.budget)


def _drafter_number(verifier: Peer, session: Session) -> int:
    """Return the draft head's drafter number, allocating one if needed, or 0 if none is left (clause S-18)."""
    number = len(session.entries) + 1
    if verifier.node_id not in session.heads and number <= MAX_DRAFTER_NUMBER:
        session.entries[number] = DrafterEntry(number=number, node_id=verifier.node_id, model=DRAFT_HEAD_MODEL)
        session.heads[verifier.node_id] = number
    return session.heads.get(verifier.node_id, 0)


def check(session: Session, asked: int, verdict: Verdict) -> None:
    """Raise PeerError(VERDICT_INVALID) if the verdict's guesses violate clause GS-2."""
    guesses, scores = verdict.guesses or (), verdict.guess_scores
    most = asked if verdict.finish is None else 0
    if len(guesses) > most:
        raise PeerError(
            ErrorCode.VERDICT_INVALID,
            "GS-2",
            f"VERDICT carries {len(guesses)} draft tokens (`guesses`) from the "
            f"verifier's draft head; the limit is {most}",
        )
    if scores is not None and len(scores) != len(guesses):
        raise PeerError(
            ErrorCode.VERDICT_INVALID,
            "GS-2",
            f"VERDICT has {len(scores)} scores for {len(guesses)} draft tokens (`guesses`); each needs exactly one",
        )
    check_token_ids(guesses, session.contract, "VERDICT.guesses", "GS-2", ErrorCode.VERDICT_INVALID)


def take(
    verifier: Peer, session: Session, seat: VerifierHandle, tokens: tuple[int, ...], verdict: Verdict, requested: int
) -> None:
    """Score the previous guesses against a verdict's ``tokens``, and add its new guesses to the re-rooted trie."""
    earlier, seat.guesses = seat.guesses, ()
    policy = verifier.heads.get(session.model)
    if policy is None:
        return
    # The target's own token is as informative as a verified guess, so score the head even if no guess was verified.
    for depth, (guess, token) in enumerate(zip(earlier, tokens)):
        policy.observe(depth, guess.score, guess.token == token, alone=len(guess.sources) == 1)
        if guess.token != token:
            break
    if not verdict.guesses:
        if requested and verdict.finish is None and not verdict.forced:
            policy.declined()
        return
    # Skip the first round's time, which includes the draft head's prefill.
    if seat.round > 1 or verdict.guess_us is None:
        policy.step.observe((verdict.guess_us or 0) / 1e6 / len(verdict.guesses))
    scores = verdict.guess_scores or bytes([UNSCORED]) * len(verdict.guesses)
    costs, trie = [policy.acceptance.cost(score, True) for score in scores], session.trie
    grafted = trie.graft(trie.position, trie.digest, verdict.guesses, None, session.heads[verifier.node_id], costs)
    nodes = [None if number is None else trie.node(number) for number in grafted.nodes]
    seat.guesses = tuple(HeadDraft(node.token, score, node.sources) for node, score in zip(nodes, scores) if node)
