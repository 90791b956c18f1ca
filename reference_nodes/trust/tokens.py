"""Join tokens stored with the certificate authority, so that any node on its machine can redeem them (spec/fleets.md).

A token is single-use, or admits a *fleet* of machines with short-lived certificates. Each token has a folder with its
policy and one file per enrolled machine. Only the digest of the secret is stored. Commands and the node write different
files, so they need no shared lock.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path

from cryptography import x509

from dsdproto.identity import JoinToken, node_id_of
from dsdproto.registry import Role
from dsdpsystem._files import inherit_owner
from reference_nodes.local import locks
from reference_nodes.paths import publish_directory, replace_file
from reference_nodes.trust.authority import NODE_LIFETIME, Cluster, issue
from reference_nodes.trust.certificates import TrustError, certificate_file, certificate_node_id, load_public_key
from reference_nodes.trust.limits import Roles

ALREADY_USED_TEXT = "the token was used already and admits only one node; ask for a new one"
FOLDER = "tokens"
POLICY_FILE, LOCK_FILE = "terms.json", "held"
"""Files in a token's folder: its policy, and the file that a single-use token's issuing command keeps locked."""
FLEET_LIFETIME = timedelta(minutes=15)
RETENTION_S = 30 * 86400
"""Open links outlive certificates, so expired fleets and outdated revocations stay listed for this long."""


class TokenExhausted(TrustError):
    """A token cannot admit another machine."""

    code = "no-seat"


@dataclass(frozen=True, slots=True)
class TokenPolicy:
    """A token's policy: which roles it grants, to how many machines, and for how long."""

    roles: Roles = None
    machines: int | None = None
    """for a fleet token, the maximum number of machines with a valid certificate; None for a single-use token"""
    lifetime: timedelta = NODE_LIFETIME
    """lifetime of each certificate"""


@dataclass(frozen=True, slots=True)
class Enrollment:
    """The record of a machine that enrolled with a token."""

    certificate: x509.Certificate
    name: str
    address: str

    @property
    def node_id(self) -> bytes:
        return certificate_node_id(self.certificate)


@dataclass(frozen=True, slots=True)
class StoredToken:
    """A stored token. Times are Unix timestamps. Methods that access files raise OSError and :class:`TrustError`.

    Each enrolled machine has a ``.seat`` file that counts against the limit until its certificate expires.
    """

    cluster: Cluster
    id: str
    """public ID, shown to users and in certificates; the secret ID cannot be derived from it"""
    digest: bytes
    expires: int
    terms: TokenPolicy

    @property
    def directory(self) -> Path:
        return self.cluster.directory / FOLDER / self.id

    def enrollments(self, now: float) -> list[Enrollment]:
        """Return the enrolled machines with unexpired certificates, and delete the records of the others."""
        return [
            enrollment for path in sorted(self.directory.glob("*.seat")) if (enrollment := _valid_enrollment(path, now))
        ]

    def seat(self, public_key: bytes, name: str, address: str, now: float) -> x509.Certificate:
        """Issue and record a certificate. Raises :class:`TokenExhausted`, and what :func:`issue` raises."""
        certificate = self.certify(public_key, name, now)
        self.record(Enrollment(certificate, name, address))
        return certificate

    def certify(self, public_key: bytes, name: str, now: float) -> x509.Certificate:
        """Issue a certificate under the token's policy, if a slot is free. Raises like :meth:`seat`."""
        policy = self.terms
        if policy.machines is None and self.enrollments(now):
            raise TokenExhausted(ALREADY_USED_TEXT)
        if policy.machines is not None and not self._has_capacity(public_key, policy.machines, now):
            raise TokenExhausted(
                f"the join token has reached its limit of {policy.machines} machine(s); "
                f"slots of departed machines are freed within {policy.lifetime.total_seconds():.0f} s"
            )
        return issue(
            self.cluster,
            public_key,
            name,
            now=datetime.fromtimestamp(now, UTC),
            lifetime=policy.lifetime,
            roles=policy.roles,
            fleet=None if policy.machines is None else bytes.fromhex(self.id),
        )

    def record(self, enrollment: Enrollment) -> None:
        """Count a machine against the token. Raises :class:`TokenExhausted` if the token was deleted meanwhile."""
        pem = certificate_file(enrollment.certificate)[0].decode()
        document = {"name": enrollment.name, "address": enrollment.address, "certificate": pem}
        if not (self.directory / POLICY_FILE).exists():
            raise TokenExhausted("the token was revoked; ask for a new one")
        replace_file(self._enrollment_path(enrollment.node_id), json.dumps(document).encode(), 0o600)

    def void(self) -> None:
        """Delete the token, so that it admits no machines and renews no certificates."""
        (self.directory / POLICY_FILE).unlink(missing_ok=True)
        shutil.rmtree(self.directory, ignore_errors=True)

    def _enrollment_path(self, node_id: bytes) -> Path:
        return self.directory / f"{node_id.hex()}.seat"

    def _has_capacity(self, public_key: bytes, limit: int, now: float) -> bool:
        """Each file holds a slot until it is removed, so only a new key in a full fleet needs their expiry times."""
        if self._enrollment_path(node_id_of(load_public_key(public_key))).exists():
            return True
        files = [file for file in os.scandir(self.directory) if file.name.endswith(".seat")]
        if len(files) < limit:
            return True
        taken = 0
        for file in files:
            with suppress(FileNotFoundError):
                valid = _enrollment_expiry(file.path, file.stat().st_mtime_ns) >= now or _valid_enrollment(
                    Path(file), now
                )
                taken += bool(valid)
        return taken < limit

    @property
    def abandoned(self) -> bool:
        """Whether this is a single-use token whose issuing command has exited, which invalidates it."""
        if self.terms.machines is not None:
            return False
        with suppress(locks.NoLocks, FileNotFoundError), open(self.directory / LOCK_FILE, "rb") as file:
            return locks.take(file, shared=True)
        return False

    @contextmanager
    def held(self) -> Iterator[None]:
        """Keep a single-use token valid during the block. It is invalid afterward, even if the process is killed."""
        try:
            with open(self.directory / f".{LOCK_FILE}", "wb") as file:
                inherit_owner(self.directory / f".{LOCK_FILE}")
                with suppress(locks.NoLocks, PermissionError):  # Windows cannot rename open files: rely on expiry.
                    locks.take(file)
                    (self.directory / f".{LOCK_FILE}").rename(self.directory / LOCK_FILE)
                yield
        finally:
            shutil.rmtree(self.directory, ignore_errors=True)


def new_token(cluster: Cluster, addresses: Sequence[str], expires: float) -> JoinToken:
    return JoinToken(
        cluster=cluster.cluster_id,
        authority=cluster.pin,
        secret_id=secrets.token_bytes(8),
        secret=secrets.token_bytes(16),
        expires=int(expires),
        addresses=tuple(addresses),
    )


def token_id(secret_id: bytes) -> str:
    return hashlib.sha256(secret_id).hexdigest()[:16]


def store_token(cluster: Cluster, token: JoinToken, policy: TokenPolicy, now: float) -> StoredToken:
    """Store a token, and delete expired and abandoned ones. Raises OSError, :class:`TrustError`."""
    for old in load_tokens(cluster):
        retention = 0 if old.terms.machines is None else RETENTION_S
        if old.abandoned or (now >= old.expires + retention and not old.enrollments(now)):
            old.void()
    stored = StoredToken(
        cluster, token_id(token.secret_id), hashlib.sha256(token.secret).digest(), token.expires, policy
    )
    document = {
        "digest": stored.digest.hex(),
        "expires": stored.expires,
        "roles": None if policy.roles is None else [role.name.lower() for role in sorted(policy.roles)],
        "machines": policy.machines,
        "lifetime": int(policy.lifetime.total_seconds()),
    }
    publish_directory(stored.directory, {POLICY_FILE: (json.dumps(document, indent=1).encode() + b"\n", 0o600)})
    return stored


def load_token(cluster: Cluster, name: str) -> StoredToken | None:
    """Load the token with the untrusted ID ``name``, or None. Raises OSError, or :class:`TrustError` if damaged."""
    path = cluster.directory / FOLDER / name / POLICY_FILE
    if not (name.isascii() and name.isalnum() and len(name) == 16 and path.exists()):
        return None
    with _reading(path):
        document = json.loads(path.read_bytes())
        roles = None if document["roles"] is None else frozenset(Role[each.upper()] for each in document["roles"])
        machines = None if document["machines"] is None else int(document["machines"])
        policy = TokenPolicy(roles, machines, timedelta(seconds=document["lifetime"]))
        return StoredToken(cluster, name, bytes.fromhex(document["digest"]), int(document["expires"]), policy)


def load_tokens(cluster: Cluster) -> list[StoredToken]:
    """Return all stored tokens, sorted by ID."""
    paths = sorted((cluster.directory / FOLDER).glob(f"*/{POLICY_FILE}"))
    return [stored for path in paths if (stored := load_token(cluster, path.parent.name))]


def fleet_tokens(cluster: Cluster) -> list[StoredToken]:
    return [token for token in load_tokens(cluster) if token.terms.machines is not None]


def _read_enrollment(path: Path) -> Enrollment:
    with _reading(path):
        row = json.loads(path.read_bytes())
        return Enrollment(x509.load_pem_x509_certificate(row["certificate"].encode()), row["name"], row["address"])


def _valid_enrollment(path: Path, now: float) -> Enrollment | None:
    """Read an enrollment record, or delete it if its certificate has expired."""
    with suppress(FileNotFoundError):
        enrollment = _read_enrollment(path)
        if enrollment.certificate.not_valid_after_utc.timestamp() >= now:
            return enrollment
        path.unlink()
    return None


@lru_cache(maxsize=4096)
def _enrollment_expiry(path: str, _modified_ns: int) -> float:
    return _read_enrollment(Path(path)).certificate.not_valid_after_utc.timestamp()


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
        raise TrustError(
            f"{path} is damaged: {error!r}.", f"Remove {path.parent}, and create a new join token."
        ) from error
