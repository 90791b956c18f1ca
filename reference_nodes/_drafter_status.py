"""Describe what each drafter contributes, or why it contributes nothing, for status output."""

from __future__ import annotations

from typing import NamedTuple, Protocol, runtime_checkable

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Finding
from dsdproto._scheduler.planner import Mode, Option
from dsdproto.registry import Role
from dsdproto.roles.leader._gains import planner_for, speedup_over_local_drafts
from dsdproto.roles.leader.links import Peer
from dsdproto.roles.leader.state import LeaderState
from dsdproto.roles.leader.totals import Share, Totals

REASONS = {
    "vocabulary": "its vocabulary is not the target's",
    "unused": "no session has used it",
    "error": "its last session ended with an error",
    "silent": "it has sent no drafts",
    "late": "its drafts arrive too late",
    "wrong": "its drafts are wrong",
    "paused": "it is paused because it would add no speed",
}
"""Text by code. The codes are stable."""
WRONG_PER_LATE = 10
"""One wrong token spoils all drafts below it, so even a good drafter has more wrong tokens than late ones."""


@runtime_checkable
class UsesDraftServer(Protocol):
    """A draft backend that depends on an external server."""

    name: str

    @property
    def server_failure(self) -> str | None:
        """Why the last request failed, if it did."""


def unused_drafters(leader: LeaderState, totals: Totals) -> dict[bytes, str]:
    """Return a key of :data:`REASONS` by node id, for each connected drafter that is paused or has no accepted token.

    :param totals: counters of all sessions, including running ones.
    """
    targets = {each for peer in leader.links.values() for each in _vocabularies(peer, Role.VERIFIER)}
    drafters = [peer for peer in leader.links.values() if peer.does(Role.DRAFTER)]
    reasons = {peer.node_id: _reason(peer, totals.drafters.get(peer.node_id), targets) for peer in drafters}
    return {node: reason for node, reason in reasons.items() if reason}


def _vocabularies(peer: Peer, role: Role) -> set[tuple[int, bytes]]:
    return {(offer.vocabulary_size, offer.vocabulary_digest) for offer in peer.offers(role)}


def _reason(peer: Peer, share: Share | None, targets: set[tuple[int, bytes]]) -> str | None:
    """Return the reason code for one drafter, or None. ``share`` holds its token counters, if a session used it."""
    offered, paused = _vocabularies(peer, Role.DRAFTER), peer.worth is not None and peer.worth.resting
    if offered and targets and not offered & targets:
        return "vocabulary"
    if share is None:
        return "unused"
    if share.accepted:
        return "paused" if paused else None
    if peer.draft_failed:
        return "error"
    # Why the drafts failed is more informative than the pause that resulted.
    if share.late or share.wrong:
        return "late" if share.late * WRONG_PER_LATE >= share.wrong else "wrong"
    if paused:
        return "paused"
    return None if share.drafted else "silent"


class Contribution(NamedTuple):
    """What a drafter on another node adds to the speed that the verifier reaches by itself."""

    finding: Finding
    speedup: float


def contributions(leader: LeaderState, verifier: Peer) -> dict[bytes, Contribution]:
    """Return the measured contribution of each other node to a verifier, where it is known."""
    planner = planner_for(leader, verifier)
    return {
        node: Contribution(pairing.added, speedup_over_local_drafts(planner, verifier, model, pairing)[0])
        for (node, model), pairing in planner.pairings.items()
        if node != verifier.node_id and pairing.added is not Finding.UNKNOWN
    }


def speedups_by_node(leader: LeaderState, verifier: Peer) -> dict[bytes, float]:
    """Return, for each linked drafter that has been measured, the expected speedup if only it drafted."""
    planner = planner_for(leader, verifier)
    if planner.forward.single_row < tuning.MIN_PASS_S:
        return {}
    linked = {each.node_id for each in leader.links.values()}
    rounds = planner.rounds()
    found = {}
    for (node, _), costs in planner.drafters.items():
        if node in linked and costs.acceptance.trials >= tuning.TRIAL_ROUNDS:
            modes = (Mode.TURNS, Mode.CONCURRENT) if node == verifier.node_id else (Mode.REMOTE,)
            found[node] = max(1.0, *[planner.speedup(Option(mode, costs), rounds) for mode in modes])
    return found
