"""Injectable bugs for guest drafters, such as a visitor's browser, which must see only the sessions that name them.

`@mutant` names the clause that the bug breaks and the attribute to patch. The function receives the original and
returns its faulty replacement, which the fault simulator must detect.
"""

from __future__ import annotations

from collections.abc import Callable

from dsdplab.simulator.mutants._injection import mutant
from dsdproto.roles.leader import Leader, workers
from dsdproto.roles.leader.session import Session


@mutant("G-4", (workers, "attach_drafters"), guests=True)
def guest_drafts_after_a_takeover(original: Callable[..., None]) -> Callable[..., None]:
    """A leader that takes over a session does not know its guest, and attaches the first connected one."""

    def attach_drafters(leader: Leader, session: Session) -> None:
        if session.view:
            session.guest = next((each.node_id for each in leader.links.values() if each.up.guest), None)
        original(leader, session)

    return attach_drafters
