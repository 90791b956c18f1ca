"""Share the work of sessions among the verifiers that the leader prefers (``LeaderState.preferred``).

``session.held`` gives the prompt positions that each verifier has cached. The rest (*unread*) need a prefill, whose
duration ``cost.reading`` estimates. A client that allows no followers (standby verifiers) allows only one verifier.
"""

from __future__ import annotations

from collections.abc import Sequence

from dsdproto.policy._pipelining import worth_assisting
from dsdproto.policy.cost import CostModel
from dsdproto.registry import Feature, Role
from dsdproto.roles.leader.session import Session
from dsdproto.roles.leader.state import LeaderState

EXPECTED_ROUNDS = 64
"""Assumed length of a response, in rounds."""
ROWS_PER_SESSION = 3
"""Rows in a typical round: one token and two drafts."""


def least_loaded(leader: LeaderState, session: Session, links: Sequence[int]) -> int:
    """Return the link whose verifier is expected to finish ``session`` first. ``links`` has the best machine first.

    A verifier without measurements counts as equal to the first that has some.
    """
    if not session.max_followers:
        return links[0]  # Its client wants no second verifier to see the text.
    held = [session.held.get(leader.links[link].node_id, 0) for link in links]
    served = [[each for each in leader.served_at(link) if each is not session] for link in links]
    sessions = [len(own) + leader.links[link].foreign_sessions for link, own in zip(links, served)]
    if not sessions[0] and held[0] == max(held):
        return links[0]  # Noise in the measurements must not move a single user between machines.
    costs = [leader.links[link].cost for link in links]
    typical = next((cost for cost in costs if cost is not None and cost.forward), CostModel())

    def seconds(index: int) -> float:
        cost = costs[index]
        cost = cost if cost is not None and cost.forward else typical
        unread = _unread(leader, session, links[index])
        unread += sum([_unread(leader, each, links[index]) for each in served[index] if not each.rounds])
        return cost.reading(unread) + EXPECTED_ROUNDS * cost.curve(ROWS_PER_SESSION * (1 + sessions[index]))[-1]

    return links[min(range(len(links)), key=seconds)]


def may_assist(leader: LeaderState, session: Session, link: int) -> bool:
    """Return whether the verifier behind ``link`` is likely to help with the session's prefill (clause PF-6)."""
    if session.rounds or not session.max_followers or session.verifier is None or session.verifier.key[0] == link:
        return False
    own, other = leader.links[session.verifier.key[0]], leader.links[link]
    profiles = {offer.profile for offer in own.offers(Role.VERIFIER)} - {None}
    if not any(offer.profile in profiles for offer in other.offers(Role.VERIFIER)):
        return False
    position_s = own.cost.reading(1) if own.cost is not None and own.cost.forward else None
    unread = _unread(leader, session, session.verifier.key[0])
    return own.has(Feature.ASSIST) and other.has(Feature.ASSIST) and worth_assisting(unread, position_s)


def _unread(leader: LeaderState, session: Session, link: int) -> int:
    return session.chain.position - session.held.get(leader.links[link].node_id, 0)
