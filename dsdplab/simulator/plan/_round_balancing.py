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
    """Return the moves that pay, for sessions of one verifier."""
    placement = leader.config.placement
    assert placement is not None
    found = []
    for session in sessions:
        assert session.verifier is not None
        if not session.rounds or (to := _followers.find(leader, session, leader.now, moving=True)) is None:
            continue
        here = session.verifier.key[0]
        generated = session.chain.position - len(session.contract.prompt)
        stay = MigrationCosts(
            here=_round_seconds(leader, here, here),
            there=_round_seconds(leader, to, here),
            tokens=session.tokens / session.rounds,
            left=min(session.contract.max_tokens - generated, max(generated, MIN_TOKENS_LEFT)),
            reading=(leader.links[here].cost or CostModel()).reading(session.chain.position),
        )
        if placement.pays(stay):
            found.append((session, Move(to, stay)))
    return found


def confirm(leader: LeaderState, session: Session, to: int) -> bool:
    """Return whether to complete a move. The prefill lengthened the rounds there, so fewer sessions suffice."""
    placement = leader.config.placement
    assert placement is not None and session.verifier is not None
    here = session.verifier.key[0]
    source, destination = [leader.links[link].load for link in (here, to)]
    fewer = source is not None and destination is not None and destination.sessions < source.sessions
    return fewer or placement.uneven(_round_seconds(leader, here, here), _round_seconds(leader, to, here))


def _round_seconds(leader: LeaderState, link: int, known: int) -> float:
    """Return a verifier's time per round. Without sessions there, assume the speed of the one on link ``known``."""
    verifier = leader.links[link]
    if verifier.cost is not None and verifier.cost.forward and verifier.served:
        return verifier.cost.queue + verifier.cost.forward
    reference = leader.links[known].cost
    busy = 0.0 if verifier.load is None else (verifier.load.busy or 0) / _followers.FULL_UTILIZATION
    return 0.0 if reference is None else reference.alone * (1.0 + busy / 2)  # On average a request arrives mid-pass.
