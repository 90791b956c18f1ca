"""Collect the verifiers' signatures of a session into a receipt for its client (SPEC.md, clause S-24).

A receipt is a list of consecutive spans of the output, each signed by the verifier that produced it.
A verifier's signature covers its whole span so far, so it replaces that verifier's previous one.
"""

from __future__ import annotations

from dsdproto.errors import PeerError
from dsdproto.registry import MAX_STRETCHES, ErrorCode, Scope
from dsdproto.roles.leader.session import Session, VerifierHandle
from dsdproto.wire.messages import Stretch, Verdict


def collect(session: Session, seat: VerifierHandle, verdict: Verdict, position: int) -> None:
    """Store each verifier's latest signature. Raises PeerError(VERDICT_INVALID) if one is missing or unrequested.

    :param seat: the verifier that sent the verdict.
    :param position: length of the verified prefix after the verdict.
    """
    # All three fields must be present if a receipt was requested, and absent otherwise.
    there = (seat.certificate, verdict.signed_at, verdict.signature)
    if any((part is not None) != session.receipt for part in there):
        text = (
            "the verifier did not sign its verdict, although the client requested a signed receipt"
            if session.receipt
            else "the verifier sent a signature, although the client requested no signed receipt"
        )
        raise PeerError(ErrorCode.VERDICT_INVALID, "S-24", text, scope=Scope.SESSION)
    if seat.certificate is not None and verdict.signed_at is not None and verdict.signature is not None:
        if session.stretches and session.stretches[-1][0] == seat.key:
            session.stretches.pop()
        signed_span = Stretch(
            certificate=seat.certificate,
            position=position,
            signed_at=verdict.signed_at,
            signature=verdict.signature,
        )
        session.stretches.append((seat.key, signed_span))


def receipt_of(session: Session) -> tuple[Stretch, ...] | None:
    """Return the receipt for END, or None if none was requested or it would exceed ``MAX_STRETCHES`` signatures."""
    stretches = tuple(signed_span for _, signed_span in session.stretches)
    return stretches if session.receipt and len(stretches) <= MAX_STRETCHES else None
