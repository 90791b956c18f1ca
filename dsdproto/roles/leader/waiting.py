"""Handle sessions that are queued at a verifier or waiting for their prefill (SPEC.md, clauses L-20 and S-21)."""

from __future__ import annotations

from dsdproto.effects import Send
from dsdproto.errors import PeerError
from dsdproto.registry import Feature
from dsdproto.roles.leader import _autoscaling, _failover, workers
from dsdproto.roles.leader._followers import RETRY_AFTER_S
from dsdproto.roles.leader._worker_selection import choose_verifier
from dsdproto.roles.leader.session import Session, VerifierHandle
from dsdproto.roles.leader.state import LeaderState
from dsdproto.wire.messages import Progress, Wait


def progress(leader: LeaderState, session: Session, seat: VerifierHandle, message: Progress, now: float) -> None:
    """Handle PROGRESS: move a queued session to a verifier with free capacity, or else send WAIT to its client.

    Also record the report's time, the prefill progress and the queue position on the verifier's handle (``seat``).
    """
    # Measure the prefill speed since the previous report, unless the session was queued then.
    if message.computed > seat.computed and not seat.place and seat.heard > seat.since:
        seat.position_s = (now - seat.heard) / (message.computed - seat.computed)
    seat.computed = message.computed
    seat.heard, seat.place = now, message.place
    if message.place:  # Its position in the verifier's queue; 0 once admitted.
        _autoscaling.record_queued(leader, session, seat.key[0])
        session.full_verifiers[seat.key[0]] = now
        # A follower (hot standby) that has caught up can take over at once, so switch to it instead of waiting.
        if _failover.abreast(session) is not None:
            _failover.switch_to_follower(leader, session, seat, now)
            leader.mark_due(session)
            return
        link = _free_verifier(leader, session, now)
        if link is not None:
            workers.reassign(leader, session, seat, link, now)
            return
    client = session.client
    if client is not None and leader.links[client[0]].has(Feature.PROGRESS):
        leader.out.append(Send(*client, Wait(place=message.place, computed=message.computed)))


def move_oldest_queued(leader: LeaderState, now: float) -> None:
    """Move the oldest queued session, if possible. Call it when a verifier connects or accepts a session."""
    waiting = [each for each in leader.sessions.values() if each.verifier is not None and each.verifier.place]
    if not waiting:
        return
    session = min(waiting, key=lambda each: each.since or 0.0)
    link, verifier = _free_verifier(leader, session, now), session.verifier
    if link is not None and verifier is not None:
        workers.reassign(leader, session, verifier, link, now)


def _free_verifier(leader: LeaderState, session: Session, now: float) -> int | None:
    """Return the link of a verifier where no session of this leader is queued or awaiting ASSIGNED, or None."""
    verifiers = [other.verifier for other in leader.sessions.values() if other.verifier is not None]
    crowded = {verifier.key[0] for verifier in verifiers if verifier.place or not verifier.ready}
    crowded |= {link for link, at in session.full_verifiers.items() if now < at + RETRY_AFTER_S}
    try:
        return choose_verifier(leader, session, without=crowded)[0]
    except PeerError:
        return None
