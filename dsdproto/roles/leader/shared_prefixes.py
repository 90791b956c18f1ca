"""Texts that begin alike: a new session goes where its beginning was read, or has it fetched from there (SPEC.md,
clauses V-20 and ST-8).
"""

from __future__ import annotations

from hashlib import sha256

from dsdproto.policy.shared_prefixes import KEPT
from dsdproto.roles.leader.session import Session
from dsdproto.roles.leader.state import LeaderState


def domain_of(asked: bytes | None, client: bytes, secret: bytes) -> bytes | None:
    """Whose sessions may go on from each other's computed prefixes (clause V-20); None: nobody's.

    :param secret: of the leader: who knew the domain of others could ask verifiers whether they had used a text.
    """
    if asked is None:
        return sha256(client + secret).digest()
    return asked if any(asked) else None


def drafter_domain(session: Session) -> bytes | None:
    """Return ``cache_domain`` for ATTACH. With the domain itself, a drafter could probe verifiers (clause RM-5)."""
    return None if session.domain is None else sha256(b"DSDP draft cache v1\0" + session.domain).digest()


def find(leader: LeaderState, session: Session, now: float) -> None:
    """Who has the beginning of a session that has just come."""
    if session.domain is None:
        return
    for other in leader.sessions.values():
        if other.domain == session.domain and now >= other.noted + KEPT / 2:
            read(leader, other, now)  # it has run for long, and its verifier still has it
    session.held = leader.shared_prefixes.held(session.domain, session.chain.tokens, now)


def read(leader: LeaderState, session: Session, now: float) -> None:
    """The session's verifier has its text as it is now, or is about to read it."""
    seat = session.verifier
    neighbour = None if seat is None else leader.links.get(seat.key[0])
    if session.domain is not None and neighbour is not None:
        client = None if session.client is None else leader.links.get(session.client[0])
        asker = b"" if client is None else client.node_id
        leader.shared_prefixes.note(neighbour.node_id, session.domain, session.chain.tokens, now, asker)
        session.noted = now
