"""Prefix-aware routing: track which verifiers have cached a new session's prefix (SPEC.md, clauses V-20 and ST-8).

The session is then assigned to such a verifier, or its verifier downloads the KV cache from one.
"""

from __future__ import annotations

from hashlib import sha256

from dsdproto._images import with_images
from dsdproto.policy.shared_prefixes import RETENTION_S
from dsdproto.roles.leader.session import Session
from dsdproto.roles.leader.state import LeaderState


def domain_of(asked: bytes | None, client: bytes, secret: bytes) -> bytes | None:
    """Return the cache domain within which sessions may reuse prefixes (clause V-20), or None to disable reuse.

    :param asked: the domain in OPEN. None selects the client's default, and all zeros disable reuse.
    :param secret: the leader's secret. Anyone who could guess a domain could probe verifiers for its cached prompts.
    """
    if asked is None:
        return sha256(client + secret).digest()
    return asked if any(asked) else None


def drafter_domain(session: Session) -> bytes | None:
    """Return ``cache_domain`` for ATTACH. With the domain itself, a drafter could probe verifiers (clause RM-5)."""
    return None if session.domain is None else sha256(b"DSDP draft cache v1\0" + session.domain).digest()


def find(leader: LeaderState, session: Session, now: float) -> None:
    """Set ``session.held`` to the number of leading positions of a new session that each verifier has cached."""
    if session.domain is None:
        return
    for other in leader.sessions.values():
        if other.domain == session.domain and now >= other.noted + RETENTION_S / 2:
            record_prefix(leader, other, now)  # Refresh the entry of a long-running session before it expires.
    session.held = leader.shared_prefixes.held(session.domain, _inputs(session), now)


def record_prefix(leader: LeaderState, session: Session, now: float) -> None:
    """Record in the index that the session's verifier has, or is about to prefill, its current tokens."""
    verifier = session.verifier
    peer = None if verifier is None else leader.links.get(verifier.key[0])
    if session.domain is not None and peer is not None:
        client = None if session.client is None else leader.links.get(session.client[0])
        client_id = b"" if client is None else client.node_id
        seconds = session.retention_for(peer.up.features) or RETENTION_S
        leader.shared_prefixes.note(peer.node_id, session.domain, _inputs(session), now, client_id, seconds)
        session.noted = now


def _inputs(session: Session) -> tuple[int, ...]:
    return with_images(session.chain.tokens, session.contract.images or ())
