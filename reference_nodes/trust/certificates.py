"""Keys and X.509 certificates as this protocol uses them, and what can be wrong with them.

The id of a key is the SHA-256 of its DER SubjectPublicKeyInfo. All else in a certificate is decoration for
other tools.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TypeVar

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dsdproto.errors import NodeError
from dsdproto.identity import IdentityError, PrivateKey, PublicKey, load_spki, node_id_of, spki_of
from dsdpsystem._files import open_to_others

E = TypeVar("E", bound=x509.ExtensionType)


class TrustError(NodeError):
    """Base of what can be wrong with keys and certificates."""

    code = "trust"


class NoCluster(TrustError):
    code = "no-cluster"


class NoIdentity(TrustError):
    code = "no-identity"


class BadIdentity(TrustError):
    """Key, certificate and authority on disk do not belong together, or cannot be read."""

    code = "bad-identity"


class Expired(TrustError):
    code = "certificate-expired"


class NotYetValid(TrustError):
    code = "certificate-not-yet-valid"


class UnsupportedKey(TrustError):
    code = "unsupported-key"


class UnfitCertificate(TrustError):
    """Issued by the cluster's authority, and yet no certificate of a node."""

    code = "unfit-certificate"


def utc_now() -> datetime:
    return datetime.now(UTC)


def certificate_node_id(certificate: x509.Certificate) -> bytes:
    """32 bytes: the id of the certificate's key. Raises :class:`UnsupportedKey`."""
    try:
        key = certificate.public_key()
        if spki_of(key) not in certificate.tbs_certificate_bytes:
            raise IdentityError(
                "the public key is not in canonical DER, which is required so that its node id is unique"
            )
        return node_id_of(key)
    except IdentityError as fault:
        raise UnsupportedKey(f"certificate of {certificate.subject.rfc4514_string()}: {fault}") from None


def certificate_name(certificate: x509.Certificate) -> str:
    """What the node called itself when the certificate was issued; empty where the issuer did not write it down."""
    try:
        found = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATIONAL_UNIT_NAME)
    except (ValueError, TypeError):  # the subject is parsed only now, and no link depends on it
        return ""
    return str(found[0].value) if found else ""


def check_node_certificate(certificate: x509.Certificate) -> None:
    """What TLS libraries look at in part or not at all (clause T-4). Raises :class:`UnfitCertificate`."""
    lacks = []
    if not _says(certificate, x509.BasicConstraints, lambda basic: not basic.ca):
        lacks.append("basic constraints CA false")
    if not _says(certificate, x509.KeyUsage, lambda usage: usage.digital_signature):
        lacks.append("key usage digital signature")
    sides = {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH}
    if not _says(certificate, x509.ExtendedKeyUsage, lambda usages: sides <= set(usages)):
        lacks.append("extended key usages server and client authentication")
    if lacks:
        name = certificate.subject.rfc4514_string()
        raise UnfitCertificate(
            f"the certificate of {name} lacks required extensions: {', '.join(lacks)}.", "Join that machine again."
        )


def _says(certificate: x509.Certificate, kind: type[E], wanted: Callable[[E], bool]) -> bool:
    try:
        return wanted(certificate.extensions.get_extension_for_class(kind).value)
    except (x509.ExtensionNotFound, x509.DuplicateExtension, ValueError):
        return False


def cluster_id_of(authority: x509.Certificate) -> bytes:
    """16 bytes: the first half of the SHA-256 of the authority's public key."""
    return certificate_node_id(authority)[:16]


def load_public_key(der: bytes) -> PublicKey:
    """A node key from its DER SubjectPublicKeyInfo. Raises :class:`UnsupportedKey`."""
    try:
        return load_spki(der)
    except IdentityError as fault:
        raise UnsupportedKey(str(fault)) from None


def certificate_builder(
    subject: x509.Name, issuer: x509.Name, public: PublicKey, begins: datetime, ends: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def key_usage(**wanted: bool) -> x509.KeyUsage:
    names = (
        "digital_signature content_commitment key_encipherment data_encipherment key_agreement key_cert_sign "
        "crl_sign encipher_only decipher_only"
    )
    return x509.KeyUsage(**{name: wanted.get(name, False) for name in names.split()})


def check_validity(certificate: x509.Certificate, what: str, now: datetime | None, renew: str) -> None:
    now = now or utc_now()
    begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now > ends:
        raise Expired(f"{what} expired on {ends:%Y-%m-%d %H:%M} UTC.", renew)
    if now < begins:
        raise NotYetValid(
            f"{what} is valid from {begins:%Y-%m-%d %H:%M} UTC, "
            f"but this machine's clock says {now:%Y-%m-%d %H:%M} UTC.",
            "Set the clock (for example: timedatectl set-ntp true).",
        )


def key_file(key: PrivateKey) -> tuple[bytes, int]:
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return pem, 0o600


def certificate_file(certificate: x509.Certificate) -> tuple[bytes, int]:
    return certificate.public_bytes(serialization.Encoding.PEM), 0o644


def load_key(path: Path) -> PrivateKey:
    if open_to_others(path):
        raise BadIdentity(
            f"{path} can be read by other users of this machine (mode {path.stat().st_mode & 0o777:04o}).",
            f"Run: chmod 600 {path}",
        )
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except Exception as fault:  # cryptography raises several kinds for garbage
        raise BadIdentity(f"{path} is not a private key in PEM: {fault}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey):
        raise BadIdentity(f"{path} holds a {type(key).__name__}; P-256 or Ed25519 is needed.")
    return key


def load_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except FileNotFoundError:
        raise BadIdentity(f"{path} is missing.", "Restore it from a backup, or join again.") from None
    except ValueError as fault:
        raise BadIdentity(f"{path} is not a certificate in PEM: {fault}") from None
