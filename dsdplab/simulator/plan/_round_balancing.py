"""Migration by mean round times, for scenarios without ``drafting.scheduler``.

Stored scenarios keep their results through this baseline. Live leaders compare completion times instead.
"""

from __future__ import annotations

from dsdproto._scheduler.migration import Move
from dsdproto.policy._migration import MigrationCosts
from dsdproto.policy.cost import CostModel
from dsdproto.roles.leader import _followers
from dsdproto.roles.leader.session import Session
from dsdproto.roles.leader.state import LeaderState

MIN_TOKENS_LEFT = 64
"""A response is assumed to be half done, with at least this many tokens left."""


def propose(leader: LeaderState, sessions: list[Session]) -> list[tuple[Session, Move]]:
    """Return the migrations that save enough time to justify a new prefill, for sessions of one verifier."""
    placement = leader.config.placement
    assert placement is not None
    found = []
    for session in sessions:
        assert session.verifier is not None
        if not session.rounds or (to := _followers.find(leader, session, leader.now, moving=True)) is None:
            continue
        current = session.verifier.key[0]
        generated = session.chain.position - len(session.contract.prompt)
        costs = MigrationCosts(
            here=_round_seconds(leader, current, current),
            there=_round_seconds(leader, to, current),
            tokens=session.tokens / session.rounds,
            left=min(session.contract.max_tokens - generated, max(generated, MIN_TOKENS_LEFT)),
            reading=(leader.links[current].cost or CostModel()).reading(session.chain.position),  # prefill seconds
        )
        if placement.pays(costs):
            found.append((session, Move(to, costs)))
    return found


def confirm(leader: LeaderState, session: Session, to: int) -> bool:
    """Return whether to complete a move. The prefill lengthened the rounds there, so fewer sessions suffice."""
    placement = leader.config.placement
    assert placement is not None and session.verifier is not None
    current = session.verifier.key[0]
    source, destination = [leader.links[link].load for link in (current, to)]
    fewer = source is not None and destination is not None and destination.sessions < source.sessions
    return fewer or placement.uneven(_round_seconds(leader, current, current), _round_seconds(leader, to, current))


def _round_seconds(leader: LeaderState, link: int, reference_link: int) -> float:
    """Return a verifier's time per round. Without sessions there, assume the speed of that on ``reference_link``."""
    verifier = leader.links[link]
    if verifier.cost is not None and verifier.cost.forward and verifier.served:
        return verifier.cost.queue + verifier.cost.forward
    reference = leader.links[reference_link].cost
    busy = 0.0 if verifier.load is None else (verifier.load.busy or 0) / _followers.FULL_UTILIZATION
    # Start from the time of a forward pass that has no other session's rows.
    return 0.0 if reference is None else reference.alone * (1.0 + busy / 2)  # On average a request arrives mid-pass.
