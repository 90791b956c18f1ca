"""Planted bugs about guests, who must see no text but that of the sessions which name them."""

from __future__ import annotations

from collections.abc import Callable

from dsdplab.simulator.mutants.planting import mutant
from dsdproto.roles.leader import Leader, workers
from dsdproto.roles.leader.session import Session


@mutant("G-4", (workers, "attach_drafters"), guests=True)
def guest_drafts_after_a_takeover(original: Callable[..., None]) -> Callable[..., None]:
    """A leader that takes a session over does not know its guest, and takes the first one that it has a link to."""

    def attach_drafters(leader: Leader, session: Session) -> None:
        if session.view:
            session.guest = next((each.node_id for each in leader.links.values() if each.up.guest), None)
        original(leader, session)

    return attach_drafters
