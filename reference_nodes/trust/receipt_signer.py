"""Sign receipts for verified tokens with the node's key (SPEC.md, clause V-24)."""

from __future__ import annotations

import time

from cryptography.hazmat.primitives.serialization import Encoding

from dsdproto.identity import RECEIPT_CONTEXT, sign
from reference_nodes.trust.identity import NodeIdentity


class NodeNotary:
    """A node's receipt signer. Its ``identity`` is replaced when the certificate is renewed."""

    def __init__(self, identity: NodeIdentity) -> None:
        self.identity = identity

    @property
    def certificate(self) -> bytes:
        """The node's certificate, DER-encoded."""
        return self.identity.certificate.public_bytes(Encoding.DER)

    def sign(self, stretch: bytes) -> tuple[int, bytes]:
        """Return the current Unix time, and the signature of ``stretch`` followed by that time.

        :param stretch: the encoded statement of which range of a session's tokens this node verified.
        """
        now = int(time.time())
        return now, sign(self.identity.key, RECEIPT_CONTEXT, stretch + now.to_bytes(8, "big"))
