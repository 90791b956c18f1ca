"""Roll back a session with recurrent layers or a sliding window, in its own context or in a shared one."""

from __future__ import annotations

from dsdpmodels._image_tokens import whole_spans

from ._checkpoints import DIVERGENCE_MARGIN, Checkpoints
from ._images import ImageMode
from .model import Context
from .sessions import Session

LONG_ROLLBACK = 64
"""A rollback that recomputes at least this many positions pins a checkpoint near the point of divergence."""


def resumable_length(session: Session[Context], length: int) -> int:
    """Return the greatest length, up to `length`, from which the session can continue."""
    images = session.context.model.images
    if images is ImageMode.BIDIRECTIONAL or (images is ImageMode.GRID and length < len(session.chain)):
        length = whole_spans(session.chain, length)
    _update_floor(session)
    return session.marks.resumable_length(length)


def _update_floor(session: Session[Context]) -> None:
    """In a shared context, any pass may overwrite the cells that have left a session's window."""
    context, marks, length = session.context, session.marks, len(session.chain)
    if not context.model.needs_checkpoints:
        marks.floor = 0
        return
    is_exposed = context.shared and not context.model.recurrent and marks.floor < length
    if is_exposed and (first := context.first_position(session.sequence)) > 0:
        marks.floor = min(length, max(marks.floor, first + context.model.window - 1))


def roll_back(session: Session[Context], keep: int) -> None:
    """Roll back to `keep` positions, or to the last checkpoint before that.

    Truncation is used where it is still valid, and a checkpoint is restored otherwise.
    """
    context, checkpoints = session.context, session.marks
    length = resumable_length(session, keep)
    if length == 0 and session.chain:  # An already empty session keeps its pinned divergence point.
        if context.shared:
            context.cut(session.sequence)
        else:
            context.clear()
        session.marks = checkpoints = Checkpoints(branches=checkpoints.branches)
    elif length < checkpoints.floor:
        context.restore(checkpoints.states[length], session.sequence)  # first, so that no state needs truncating
        context.cut(session.sequence, length)
        checkpoints.mark_compacted(length)
    elif length < len(session.chain):
        context.cut(session.sequence, length)
    if context.model.recurrent and length < len(session.chain):
        checkpoints.floor = length  # snapshots can be used only once
    if keep - length >= LONG_ROLLBACK:
        checkpoints.fork = keep - DIVERGENCE_MARGIN
    checkpoints.drop_after(length)
    session.truncate(length)


def drop_rejected_drafts(session: Session[Context]) -> None:
    """Truncate a session to its accepted tokens while that is still free, and give up its snapshots."""
    _update_floor(session)
    if 0 < session.marks.accepted < len(session.chain) and session.marks.floor <= session.marks.accepted:
        roll_back(session, session.marks.accepted)
    if session.context.model.recurrent:
        session.marks.floor = len(session.chain)
