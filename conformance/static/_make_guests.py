"""Generates test vectors for guest drafters, which authenticate with a secret key, not a certificate (section 4.5).

They cover deriving a node id from the key, and the OPEN message with which a client asks for such a drafter.
"""

from __future__ import annotations

from hashlib import sha256

from conformance.static.make_messages import INVALID
from conformance.static.make_messages import ask as decode_request
from conformance.static.sample_messages import channel_of, code_of, pairs, sample
from conformance.static.sample_messages import said as decoded_message
from conformance.static.vectors import Vector, compute, vector
from conformance.static.wirebytes import bstr, fields, frame

# Sample keys of guests, by vector name. A guest's node id is a hash of its key.
KEYS = {
    "shortest": "AAECAwQFBgcICQoLDA0ODw",
    "each-character": "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_",
    "like-hexadecimal": bytes(range(16)).hex(),
}
GUEST = 15
"""The map key of the `guest` field in OPEN."""


def _node_id(key: str) -> bytes:
    return sha256(b"DSDP guest v1\x00" + key.encode("ascii")).digest()


def _open(guest: bytes) -> bytes:
    """Encode a sample OPEN frame with this `guest` field."""
    return frame(code_of("OPEN"), channel_of("OPEN"), fields([*pairs("OPEN", sample("OPEN")), (GUEST, bstr(guest))]))


def make() -> list[Vector]:
    """Return the vectors. Each has an id, a title, spec clauses, a request, and the expected result or error."""
    out = []
    for name, key in KEYS.items():
        title, expected = f"the node id of a guest's key: {name.replace('-', ' ')}", {"node_id": _node_id(key).hex()}
        out.append(vector(f"guest/id-{name}", title, "G-2", compute("guest_id", key=key), ok=expected))
    guest = _node_id(KEYS["shortest"])
    data, message = _open(guest), decoded_message("OPEN", {**sample("OPEN"), "guest": guest})
    title = "OPEN that names a guest"
    out.append(vector("guest/open", title, "G-4", decode_request(data), ok={"message": message}))
    out.append(vector("guest/encode-open", title, "G-4", {"verb": "encode", **message}, ok={"bytes": data.hex()}))
    for size in (31, 33):  # A node id has exactly 32 bytes.
        title = f"OPEN whose guest has {size} bytes"
        out.append(vector(f"guest/open-of-{size}", title, "G-4 R-5", decode_request(_open(bytes(size))), error=INVALID))
    return out
