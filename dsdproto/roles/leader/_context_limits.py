"""Keep a verifier with a short context from shortening any response.

A verifier ends a stream at its own ``max_context`` (clause S-9). So a session may run on a verifier with a shorter
context than others only if it is sure to end there, or can move on before the limit.
"""

from __future__ import annotations

from dsdproto.registry import MAX_VERDICT
from dsdproto.roles.leader.session import Session


def last_position(session: Session) -> int:
    """Return the length of the prefix at which the contract ends the stream."""
    return len(session.contract.prompt) + session.contract.max_tokens


def reachable_position(session: Session, context: int, largest: int) -> int:
    """Return how far a session can get if it is assigned to a verifier with this ``context``.

    :param largest: the longest context of any verifier with the same target.
    """
    # Room for two verdicts keeps a session from moving back and forth. Without followers, it must stay on one machine.
    can_move_on = session.max_followers > 0 and session.chain.position + 2 * MAX_VERDICT < context
    return min(last_position(session), max(context, largest) if can_move_on else context)


def is_outgrowing(session: Session, context: int) -> bool:
    """Return whether the next verdict could end a session at this ``context``, although it may move."""
    near = session.chain.position + MAX_VERDICT >= context
    return near and session.max_followers > 0 and context < last_position(session)
