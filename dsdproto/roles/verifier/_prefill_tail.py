"""Add the tokens that are certain to follow to the last prefill chunk, since each pass streams all weights.

Normally the prompt's last position is computed with the first VERIFY, and tokens forced by a grammar with the second.
A model that retains its prefill results (``config.remembers``) can then serve both without a forward pass.
"""

from __future__ import annotations

from collections.abc import Iterable

from dsdproto.effects import Key
from dsdproto.roles.verifier.config import VerifierConfig
from dsdproto.roles.verifier.session import Session

GRAMMAR_TIMER = "opens"
"""Timer: the last prefill chunk stops waiting for the grammar to compile."""
GRAMMAR_WAIT_S = 0.01
"""Seconds to wait for a grammar. Most compile in 1 or 2 ms, while a forward pass takes 10 ms or more."""


def next_chunk(session: Session, piece: int, config: VerifierConfig) -> tuple[tuple[int, ...], int]:
    """Return the tokens to prefill for a session, and how many positions to compute in this job.

    :param piece: the chunk size in positions. The last chunk may exceed it by the added tokens.
    """
    tokens = session.inputs
    if not config.remembers or session.missing > piece:
        return tokens[:-1], piece
    # Before any output exists, append the tokens that the grammar forces at its start, as far as one VERIFY allows.
    max_forced = min(session.nodes - 1, piece, config.offer.max_context - len(tokens))
    forced = () if session.grown else session.begins[: max(0, max_forced)]
    return tokens + forced, session.missing + 1 + len(forced)


def wait_for_grammars(sessions: Iterable[Session], piece: int, now: float) -> dict[Key, float]:
    """Return the deadline of each session whose last chunk waits for its grammar to compile and yield forced tokens.

    :param piece: the chunk size in positions.
    """
    return {
        session.key: session.entered + GRAMMAR_WAIT_S
        for session in sessions
        if session.opening and session.missing <= piece and now < session.entered + GRAMMAR_WAIT_S
    }
