"""Compile a session's grammar concurrently with forward passes. ASSIGNED waits for it (SPEC.md, clause S-PAR-8)."""

from __future__ import annotations

from dsdproto.effects import Compute, Computed
from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode
from dsdproto.roles.verifier.session import Session
from dsdproto.roles.work import GrammarDone, GrammarWork

GRAMMAR = "grammar"
"""Tag of the job ``(GRAMMAR, session key)``, which compiles a grammar."""


def opening(session: Session) -> list[Compute]:
    """Return the job that compiles the session's grammar, if it has one. Prefill may run in the meantime."""
    params = session.parameters
    if params is None or params.engine is None or params.kind is None or params.grammar is None:
        return []
    work = GrammarWork(params.engine, params.kind, params.grammar, session.contract.stop_tokens)
    return [Compute((GRAMMAR, session.key), work, beside=True)]


def opened(session: Session, event: Computed) -> None:
    """Store the compiled matcher. Raises PeerError(GRAMMAR_INVALID), or COMPUTE_FAILED if the engine failed."""
    done: GrammarDone | None = event.result
    if done is None:
        raise PeerError(ErrorCode.COMPUTE_FAILED, "V-8", f"failed to compile the grammar: {event.error}")
    if done.matcher is None:
        raise PeerError(ErrorCode.GRAMMAR_INVALID, "S-PAR-8", done.error)
    session.opening, session.matcher, session.begins = False, done.matcher, done.begins
