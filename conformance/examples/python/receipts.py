"""Signs receipts for the example's live verifier (SPEC.md, clause V-24)."""

from __future__ import annotations

import time
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from dsdproto.identity import RECEIPT_CONTEXT, sign


class Notary:
    """A receipt signer. ``identity`` holds the node's certificate and key as PEM."""

    def __init__(self, identity: dict[str, Any]) -> None:
        certificate = x509.load_pem_x509_certificate(identity["certificate"].encode())
        self.certificate = certificate.public_bytes(Encoding.DER)
        key = load_pem_private_key(identity["key"].encode(), None)
        assert isinstance(key, EllipticCurvePrivateKey | Ed25519PrivateKey)  # the only node key types (clause N-2)
        self._key = key

    def sign(self, stretch: bytes) -> tuple[int, bytes]:
        """Sign ``stretch``, the encoded range of verified tokens, with the time. Return (Unix time, signature)."""
        now = int(time.time())
        return now, sign(self._key, RECEIPT_CONTEXT, stretch + now.to_bytes(8, "big"))
