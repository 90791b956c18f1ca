"""Sessions go: their leader lets go of them, its link breaks, they are refused, or their room is needed."""

from __future__ import annotations

from dsdproto.effects import Key, Refuse
from dsdproto.errors import PeerError
from dsdproto.roles.verifier.cache import KEPT_SECONDS, RETURN_SECONDS
from dsdproto.roles.verifier.session import Session
from dsdproto.roles.verifier.state import VerifierState


def link_lost(verifier: VerifierState, key: Key, now: float) -> None:
    """The link broke. Its leader may be back soon, or another one with the same session (clause V-12)."""
    session = verifier.sessions[key]
    if verifier.config.keeps:
        verifier.memory.keep(session, session.chain.digest_at(0), now, RETURN_SECONDS)
    drop(verifier, key)


def released(verifier: VerifierState, key: Key, now: float) -> None:
    """The leader lets go: what the stream came to says how long others will get, and its prefix may be of use."""
    session = verifier.sessions.get(key)
    if session is None:
        return
    if session.grown and key not in verifier.followers.all:
        verifier.queue.ended(session, now)
    if verifier.config.keeps and session.domain is not None:
        verifier.memory.keep(session, session.domain, now, KEPT_SECONDS, verifier.config.shares)


def drop(verifier: VerifierState, key: Key) -> None:
    """Nothing more is done for it. What the model has of it goes too, unless it is kept."""
    session = verifier.sessions.pop(key, None)
    if session is None:
        return
    verifier.gathering.came(key)
    verifier.queue.admission.leave(session)
    verifier.followers.all.pop(key, None)
    verifier.exchange.drop(key)
    session.pending = None
    if session in verifier.requests:
        verifier.requests.remove(session)
    if not session.kept:
        verifier.memory.forget(key, verifier.sessions)


def refuse(verifier: VerifierState, key: Key, error: PeerError) -> None:
    """Let it go, and tell its leader why."""
    drop(verifier, key)
    verifier.out.append(Refuse(*key, error))


def give_up_room(verifier: VerifierState, session: Session) -> None:
    """What was computed of it has to go."""
    session.cached, session.shared = 0, None
    verifier.memory.forget(session.key, verifier.sessions)
