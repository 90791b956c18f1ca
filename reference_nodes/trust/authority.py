"""The authority of a cluster: one P-256 key that signs the certificate of each node (SPEC.md, section
"Transport").

Its key is on the machine that ran `dsdp init`, mode 0600, and nowhere else. The cluster id is the first 16
bytes of the SHA-256 of its public key.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dsdproto.identity import node_id_of, node_id_text
from dsdproto.registry import Role
from reference_nodes.paths import AlreadyThere, check_name, publish_directory, replace_file
from reference_nodes.trust.certificates import (
    BadIdentity,
    NoCluster,
    TrustError,
    certificate_builder,
    certificate_file,
    certificate_node_id,
    check_validity,
    cluster_id_of,
    key_file,
    key_usage,
    load_certificate,
    load_key,
    load_public_key,
    utc_now,
)
from reference_nodes.trust.limits import CLIENT_URI, RECOVERABLE_URI, limit_names
from reference_nodes.trust.store import REJOIN_ADVICE, TrustStore, open_store

LIFETIME = timedelta(days=3650)
NODE_LIFETIME = timedelta(days=365)
RECOVERY_PERIOD = timedelta(days=365)
"""How long after its expiry a certificate can be renewed without a token (clause J-16)."""
LAST_EXPIRY_FILE = "last-expiry"
CLOCK_SLACK = timedelta(minutes=5)
"""A certificate is valid from this long before it was issued: a clock a little behind still accepts it."""
BEGIN_ANEW = "Start a new cluster in another folder: `DSDP_HOME=FOLDER dsdp up`."
TLS_NAME = "dsdp.internal"
"""dNSName in every node certificate, for TLS stacks that insist on checking a host name.

It proves nothing.
"""

FILES = ("authority.key", "authority.pem")


@dataclass(frozen=True, eq=False)
class Cluster:
    """The authority of one cluster, key included: what only the initiating machine has."""

    directory: Path
    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    @property
    def name(self) -> str:
        return str(self.certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)[0].value)

    @property
    def cluster_id(self) -> bytes:
        return cluster_id_of(self.certificate)

    @property
    def pin(self) -> bytes:
        """32 bytes: what a join token carries to recognise the authority by."""
        return certificate_node_id(self.certificate)

    @property
    def key_path(self) -> Path:
        return self.directory / FILES[0]

    @property
    def certificate_path(self) -> Path:
        return self.directory / FILES[1]

    @property
    def trust_store(self) -> TrustStore:
        """The revocations that this machine knows of."""
        return open_store(self.directory, self.certificate)


def init_cluster(directory: Path, name: str, *, now: datetime | None = None) -> Cluster:
    """Make a new authority in ``directory`` (usually :func:`reference_nodes.paths.cluster_dir`).

    Raises :class:`AlreadyThere` if there is one, :class:`TrustError` if ``name`` is not 1 to 64 characters.
    """
    if not 1 <= len(name) <= 64 or not name.isprintable():
        raise TrustError(f"cluster name {name!r} is not 1 to 64 printable characters.")
    now = now or utc_now()
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key()
    # The subject holds the cluster id, so no two clusters have authorities of one name: a peer of the wrong
    # cluster then fails as "unknown authority" and not as "bad signature".
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, name),
            x509.NameAttribute(NameOID.COMMON_NAME, f"dsdp cluster {node_id_of(public)[:16].hex()}"),
        ]
    )
    certificate = (
        certificate_builder(subject, subject, public, now - CLOCK_SLACK, now + LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        # digital_signature: the authority itself answers join requests over TLS (docs/reference/certificates.md)
        .add_extension(key_usage(digital_signature=True, key_cert_sign=True, crl_sign=True), critical=True)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(public), critical=False)
        .sign(key, hashes.SHA256())
    )
    try:
        publish_directory(directory, dict(zip(FILES, (key_file(key), certificate_file(certificate)))))
    except AlreadyThere:
        raise AlreadyThere(
            f"{directory} already holds a cluster; nothing was changed.",
            "Its members trust that certificate authority. To start a new cluster, choose another DSDP_HOME, "
            "or run `dsdp leave` first.",
        ) from None
    return Cluster(directory, key, certificate)


def load_cluster(directory: Path, *, now: datetime | None = None) -> Cluster:
    """Read the authority back. Raises :class:`NoCluster`, :class:`BadIdentity`, :class:`Expired`."""
    key_path, certificate_path = (directory / name for name in FILES)
    if not key_path.exists():
        raise NoCluster(
            f"{directory} holds no cluster certificate authority.",
            "Tokens are issued on the machine that created the cluster with `dsdp up` or `dsdp init`. If that machine "
            "is lost, run `dsdp restore FILE` here; without a backup, run `dsdp leave` and start a new cluster.",
        )
    key, certificate = load_key(key_path), load_certificate(certificate_path)
    if not isinstance(key, ec.EllipticCurvePrivateKey) or node_id_of(key.public_key()) != certificate_node_id(
        certificate
    ):
        raise BadIdentity(f"{key_path} is not the key of {certificate_path}.", "Restore both from one backup.")
    check_validity(certificate, f"the cluster authority in {directory}", now, BEGIN_ANEW)
    return Cluster(directory, key, certificate)


def issue(
    ca: Cluster,
    public_key: bytes,
    name: str,
    *,
    now: datetime | None = None,
    lifetime: timedelta = NODE_LIFETIME,
    roles: Collection[Role] | None = None,
    fleet: bytes | None = None,
    client_of: bytes | None = None,
) -> x509.Certificate:
    """Certificate for the node that holds ``public_key`` (DER SubjectPublicKeyInfo) and calls itself
    ``name``.

    :param roles: the only ones that peers will take from it (clause RC-1); None: all.
    :param fleet: id of the fleet that it belongs to (clause FL-3).
    :param client_of: id of the node whose client it is (clause J-15).

    Raises :class:`UnsupportedKey`, :class:`reference_nodes.paths.BadName`, and :class:`TrustError` for a revoked key or
    fleet.
    """
    public = load_public_key(public_key)
    now = now or utc_now()
    text = node_id_text(node_id_of(public)).replace("-", "")
    subject = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, ca.name),
            x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, check_name(name)),
            x509.NameAttribute(NameOID.COMMON_NAME, text),
        ]
    )
    end = min(now + lifetime, ca.certificate.not_valid_after_utc)
    names = [x509.DNSName(TLS_NAME), x509.UniformResourceIdentifier(f"dsdp:node:{text}"), *limit_names(roles, fleet)]
    if client_of is not None:
        names.append(x509.UniformResourceIdentifier(CLIENT_URI + client_of.hex()))
    if fleet is None:
        names.append(x509.UniformResourceIdentifier(RECOVERABLE_URI))
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        certificate_builder(subject, ca.certificate.subject, public, now - CLOCK_SLACK, end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(digital_signature=True), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key()), critical=False)
        .sign(ca.key, hashes.SHA256())
    )
    ca.trust_store.check(certificate, f"node {name!r}", REJOIN_ADVICE)
    if fleet is None and end - last_expiry(ca) > timedelta(days=1):
        with suppress(OSError):  # A full disk must not stop renewals.
            replace_file(ca.directory / LAST_EXPIRY_FILE, f"{end.isoformat()}\n".encode(), 0o644)
    return certificate


def last_expiry(ca: Cluster) -> datetime:
    """Return the latest expiry that the CA has signed, within a day. After a wrong clock, it can be years away."""
    try:
        return datetime.fromisoformat((ca.directory / LAST_EXPIRY_FILE).read_text("ascii").strip()).astimezone(UTC)
    except (OSError, ValueError):
        return ca.certificate.not_valid_before_utc
