"""Interface for signing verified tokens (SPEC.md, clause V-24). The node supplies the key and the clock."""

from __future__ import annotations

from typing import Protocol

from dsdproto.errors import PeerError
from dsdproto.registry import ErrorCode
from dsdproto.wire.messages import Assign


class Notary(Protocol):
    """Signer that uses the node's private key."""

    @property
    def certificate(self) -> bytes:
        """The certificate of the signing key, in DER format."""
        ...

    def sign(self, stretch: bytes) -> tuple[int, bytes]:
        """Return the current Unix time in seconds, and the signature of a statement with ``stretch`` and that time.

        :param stretch: the encoded description of the span of output that this verifier produced.
        """
        ...


def check_notary(assign: Assign, notary: Notary | None) -> None:
    """Raise PeerError if the session requests a receipt and this verifier cannot sign."""
    if assign.receipt and notary is None:
        text = "this verifier cannot sign receipts: it has no certificate"
        raise PeerError(ErrorCode.PARAMETERS_UNSUPPORTED, "S-24", text)
