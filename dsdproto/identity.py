"""Who a node is, written so that people can read it, and statements that it signs (SPEC.md, clauses N-1 to
N-7 and J-1).

Text forms are base32 with two check digits behind it. Let ``c(1) .. c(n)`` be the values 0..31 of the
base32 characters; the check value is the sum of ``i * c(i)`` modulo 1021, written as two more characters,
the one worth 32 first. 1021 is prime and larger than any position used, so every single wrong character and
every swap of two characters is detected; what is left passes with probability 1/1021.
"""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import dataclass
from functools import lru_cache

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_der_public_key

from dsdproto.errors import LocalError

ALPHABET = "abcdefghijklmnopqrstuvwxyz234567"
VALUES = {character: value for value, character in enumerate(ALPHABET)}
CHECK_MODULUS = 1021
MAX_CHECKED_CHARACTERS = 960
NODE_ID_BYTES = 32
NODE_ID_CHARACTERS = 54
GROUP = 6
SHORT_CHARACTERS = 8

PrivateKey = ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey
PublicKey = ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey

STATEMENT = b"DSDP statement v1\0"
JOIN_CONTEXT = "dsdp-join/1"
REVOKED_CONTEXT = "dsdp-revoked/1"
RECEIPT_CONTEXT = "dsdp-receipt/1"
TOKEN_PREFIX = "dsdp-join-1-"


class IdentityError(LocalError):
    """A node id, key or token that cannot be what its writer meant; the text says what to do."""


# ---------------------------------------------------------------- checked text


def _check_digits(body: str) -> str:
    value = sum(index * VALUES[character] for index, character in enumerate(body, 1)) % CHECK_MODULUS
    return ALPHABET[value >> 5] + ALPHABET[value & 31]


def checked_text(data: bytes) -> str:
    """Base32 without padding, lower case, and the two check digits."""
    body = base64.b32encode(data).decode().rstrip("=").lower()
    if len(body) > MAX_CHECKED_CHARACTERS:
        limit = MAX_CHECKED_CHARACTERS * 5 // 8
        raise IdentityError(f"{len(data)} bytes are too long to encode with check digits; the limit is {limit}")
    return body + _check_digits(body)


def parse_checked(text: str, what: str) -> bytes:
    """Inverse of :func:`checked_text`; hyphens and white space are skipped, upper case is welcome.

    :param what: names the text in errors ("node id", "join token"). Raises IdentityError.
    """
    plain = re.sub(r"[-\s]", "", text).lower()
    for position, character in enumerate(plain, 1):
        if character not in VALUES:
            hint = {"0": " (the letter o?)", "1": " (the letter l or i?)", "8": " (the letter b?)"}.get(character, "")
            raise IdentityError(
                f"{what}: {character!r} at position {position} is not a base32 character (a-z, 2-7){hint}."
                " Copy it again."
            )
    if not 3 <= len(plain) <= MAX_CHECKED_CHARACTERS + 2:
        raise IdentityError(
            f"{what}: {len(plain)} characters are too few or too many for a valid {what}. Copy all of it."
        )
    body, digits = plain[:-2], plain[-2:]
    if _check_digits(body) != digits:
        raise IdentityError(
            f"{what}: the check digits {digits!r} do not match; a character is wrong, missing or out of place."
            " Copy it again."
        )
    try:
        data = base64.b32decode(body.upper() + "=" * (-len(body) % 8))
    except ValueError:
        raise IdentityError(
            f"{what}: its length is wrong ({len(plain)} characters cannot be decoded as base32). Copy it again."
        ) from None
    if checked_text(data) != plain:
        raise IdentityError(f"{what}: the spare bits of its last character are not zero. Copy it again.")
    return data


# ---------------------------------------------------------------- node ids


def node_id_from_spki(spki: bytes) -> bytes:
    """SHA-256 of a DER SubjectPublicKeyInfo: the 32-byte node id (clause N-1)."""
    return hashlib.sha256(spki).digest()


def guest_id(key: str) -> bytes:
    """The 32-byte node id of a guest. No SubjectPublicKeyInfo begins like this, so it is no node's (clause G-2)."""
    return hashlib.sha256(b"DSDP guest v1\0" + key.encode("utf-8", "surrogatepass")).digest()


def spki_of(key: PublicKey) -> bytes:
    """DER SubjectPublicKeyInfo. Raises IdentityError for kinds of keys that the protocol does not use."""
    _supported(key)
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def node_id_of(key: PublicKey) -> bytes:
    return node_id_from_spki(spki_of(key))


def node_id_text(node_id: bytes) -> str:
    """Nine groups of six characters: 52 of base32, two check digits (clause N-3)."""
    if len(node_id) != NODE_ID_BYTES:
        raise IdentityError(f"a node id must have {NODE_ID_BYTES} bytes, not {len(node_id)}")
    return _grouped_text(bytes(node_id))


@lru_cache(maxsize=256)  # Nodes convert the id of every peer, in both directions, whenever one of them reports.
def _grouped_text(node_id: bytes) -> str:
    text = checked_text(node_id)
    return "-".join(text[at : at + GROUP] for at in range(0, len(text), GROUP))


@lru_cache(maxsize=256)
def parse_node_id(text: str) -> bytes:
    """The 32 bytes of a node id's text form. Raises IdentityError that says what to do."""
    plain = re.sub(r"[-\s]", "", text)
    if len(plain) != NODE_ID_CHARACTERS:
        raise IdentityError(
            f"node id: got {len(plain)} characters without hyphens, expected {NODE_ID_CHARACTERS}."
            " Copy all of it from `dsdp status -v` on that node."
        )
    return parse_checked(text, "node id")


def short_node_id(node_id: bytes) -> str:
    """The first eight characters of the text form, for logs and tables; not for trust decisions."""
    return node_id_text(node_id).replace("-", "")[:SHORT_CHARACTERS]


# ---------------------------------------------------------------- statements


def _supported(key: object) -> None:
    if isinstance(key, (ed25519.Ed25519PublicKey, ed25519.Ed25519PrivateKey)):
        return
    if isinstance(key, (ec.EllipticCurvePublicKey, ec.EllipticCurvePrivateKey)):
        if isinstance(key.curve, ec.SECP256R1):
            return
        raise IdentityError(f"keys on curve {key.curve.name} are not used by this protocol; make one on P-256")
    raise IdentityError(f"{type(key).__name__} is not a supported key type; generate a P-256 (or Ed25519) key")


def load_spki(spki: bytes) -> PublicKey:
    """The public key in a DER SubjectPublicKeyInfo. Raises IdentityError, also when it is not canonical DER."""
    try:
        key = load_der_public_key(spki)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise IdentityError(f"not a public key in DER SubjectPublicKeyInfo form: {error}") from None
    _supported(key)
    assert isinstance(key, (ec.EllipticCurvePublicKey, ed25519.Ed25519PublicKey))
    if spki_of(key) != spki:
        raise IdentityError("the public key is not in canonical DER: one key would have two node ids")
    return key


def statement(context: str, payload: bytes) -> bytes:
    """What is really signed: label, context and payload, so that no signature serves a second purpose (N-6)."""
    if not context.isascii():
        raise IdentityError(f"a statement's context must be ASCII, and {context!r} is not")
    name = context.encode()
    if not 1 <= len(name) <= 255:
        raise IdentityError(f"a signed statement's context must have 1 to 255 bytes, not {len(name)}")
    return STATEMENT + bytes([len(name)]) + name + payload


def sign(key: PrivateKey, context: str, payload: bytes) -> bytes:
    """Sign a statement: ECDSA with SHA-256, DER, nonce after RFC 6979 (P-256), or Ed25519."""
    _supported(key)
    data = statement(context, payload)
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return key.sign(data)
    return key.sign(data, ec.ECDSA(hashes.SHA256(), deterministic_signing=True))


def verify(key: PublicKey, context: str, payload: bytes, signature: bytes) -> bool:
    """Whether ``signature`` is by ``key`` over this statement."""
    _supported(key)
    data = statement(context, payload)
    try:
        if isinstance(key, ed25519.Ed25519PublicKey):
            key.verify(signature, data)
        else:
            key.verify(signature, data, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        return False
    return True


# ---------------------------------------------------------------- joining


def join_payload(secret_id: bytes, secret: bytes, public_key: bytes) -> bytes:
    """Payload of the proof in JOIN: ties the one-time secret to one key (clause J-5)."""
    return secret_id + secret + hashlib.sha256(public_key).digest()


def revoked_payload(number: int, nodes: bytes) -> bytes:
    """Payload of the authority's signature in REVOKED (clause J-13)."""
    return number.to_bytes(8, "big") + nodes


def stretch_payload(contract: bytes, profile: bytes, start: int, position: int, digest: bytes) -> bytes:
    """What a verifier signs of a stream; the time follows, u64be seconds since 1970 UTC (clause V-24).

    :param contract: d(0), 32 bytes, as ``profile`` and ``digest``, which is d(position).
    :param start: position from which on it verified.
    """
    return contract + profile + start.to_bytes(8, "big") + position.to_bytes(8, "big") + digest


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinToken:
    """What a newcomer needs to find a cluster's authority, to recognise it, and to be let in once (clause J-1)."""

    cluster: bytes
    """16 bytes"""
    authority: bytes
    """SHA-256 of the authority's SPKI"""
    secret_id: bytes
    """8 bytes"""
    secret: bytes
    """16 bytes, used once"""
    expires: int
    """seconds since 1970 UTC"""
    addresses: tuple[str, ...]
    """``host:port``, IPv6 hosts in brackets; where the authority answers, best first"""

    def encode(self) -> str:
        """One line of text. Raises IdentityError when a field has the wrong length."""
        for name, size in _TOKEN_SIZES:
            if len(getattr(self, name)) != size:
                raise IdentityError(f"join token: {name} must have {size} bytes, not {len(getattr(self, name))}")
        if not 0 <= self.expires < 1 << 64:
            raise IdentityError(f"join token: expiry {self.expires} is not an unsigned 64-bit number of seconds")
        if not 1 <= len(self.addresses) <= 255:
            raise IdentityError(f"join token: has {len(self.addresses)} addresses; 1 to 255 are allowed")
        body = b"".join(getattr(self, name) for name, _ in _TOKEN_SIZES) + self.expires.to_bytes(8, "big")
        body += bytes([len(self.addresses)])
        for address in self.addresses:
            raw = _checked_address(address).encode("ascii")
            body += bytes([len(raw)]) + raw
        return TOKEN_PREFIX + checked_text(body)

    @classmethod
    def parse(cls, text: str) -> JoinToken:
        """Read a token. Raises IdentityError that says what to do."""
        plain = _BYTE_ORDER_MARK.sub("", re.sub(r"[\s\0]", "", text)).lower()
        if not plain.startswith(TOKEN_PREFIX):
            if re.match(r"dsdp-join-\d+-", plain):
                raise IdentityError("join token: it is for another protocol version. Upgrade the older node.")
            raise IdentityError(
                f"join token: a token begins with {TOKEN_PREFIX!r}."
                " `dsdp up` prints one on the machine that created the cluster, and so does `dsdp token`."
            )
        data = parse_checked(plain[len(TOKEN_PREFIX) :], "join token")
        fields: dict[str, bytes] = {}
        at = 0
        for name, size in _TOKEN_SIZES:
            fields[name] = data[at : at + size]
            at += size
        if len(data) < at + 9:
            raise IdentityError(f"join token: {len(data)} bytes are too few. Copy all of it.")
        expires = int.from_bytes(data[at : at + 8], "big")
        addresses, at = [], at + 9
        for _ in range(data[at - 1]):
            end = at + 1 + data[at] if at < len(data) else len(data) + 1
            if end > len(data):
                raise IdentityError("join token: its address list is truncated. Copy all of it.")
            addresses.append(_checked_address(data[at + 1 : end].decode("latin-1")))
            at = end
        if at != len(data) or not addresses:
            raise IdentityError("join token: its address list does not match its length. Create a new token.")
        return cls(expires=expires, addresses=tuple(addresses), **fields)

    def expired(self, unix_seconds: float) -> bool:
        return unix_seconds >= self.expires


_BYTE_ORDER_MARK = re.compile(r"^[^\x00-\x7f]{1,3}")
"""A shell passes the mark of a file that Windows saved as up to three characters, depending on its code page."""
_TOKEN_SIZES = (("cluster", 16), ("authority", 32), ("secret_id", 8), ("secret", 16))


def _checked_address(address: str) -> str:
    match = re.fullmatch(r"(\[[0-9A-Fa-f:.%a-z]+\]|[!-9;-Z^-~]+):([0-9]{1,5})", address)
    if match is None or not 1 <= int(match[2]) <= 65535 or len(address) > 255:
        raise IdentityError(f"join token: {address!r} is not an address of the form host:port")
    return address
