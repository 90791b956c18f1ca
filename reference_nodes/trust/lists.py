"""The signed revocation list: its entries, its order and its file format (clauses J-13 to J-15, FL-5).

An entry revokes one node or a whole fleet of nodes. Restoring the certificate authority from a backup can fork the
list's history, so further entries hold a version vector. All entries have the 32 bytes of a node id, so nodes that know
only node ids still verify, store and relay the list.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from dsdpmodels.disk import from_json
from dsdproto.errors import DsdpError
from dsdproto.identity import REVOKED_CONTEXT, node_id_text, parse_node_id, revoked_payload, verify
from dsdproto.registry import NODE_ID_BYTES
from dsdproto.wire import messages
from reference_nodes.paths import replace_file
from reference_nodes.trust.certificates import TrustError, load_public_key

FILE = "revoked.json"
EPOCH_PREFIX = b"DSDP list epoch v1\0\0"
FIRST_EPOCH = bytes(8)
"""The epoch of a certificate authority (CA) that was never restored from a backup. Each restore starts a new one."""


@dataclass(frozen=True, slots=True)
class Revoked:
    """One signed version of the revocation list."""

    number: int = 0
    nodes: tuple[bytes, ...] = ()
    """entries of 32 bytes each, ascending: node ids, fleet entries and epoch entries"""
    signature: bytes = b""


def fleet_entry(fleet: str) -> bytes:
    """Return the entry that revokes every certificate with this fleet id."""
    return hashlib.sha256(b"DSDP fleet v1\0" + fleet.encode()).digest()


def epoch_entries(versions: dict[bytes, int]) -> set[bytes]:
    """Encode a version vector. A cluster that was never restored needs no entry."""
    if versions.keys() == {FIRST_EPOCH}:
        return set()
    return {EPOCH_PREFIX + epoch + number.to_bytes(4, "big") for epoch, number in versions.items()}


def version_vector(*editions: Revoked) -> dict[bytes, int]:
    """Return, for each epoch, the highest version number that these lists include."""
    versions: dict[bytes, int] = {}
    for edition in editions:
        encoded = [entry.removeprefix(EPOCH_PREFIX) for entry in edition.nodes if entry.startswith(EPOCH_PREFIX)]
        pairs = [(entry[:8], int.from_bytes(entry[8:], "big")) for entry in encoded]
        for epoch, number in pairs or [(FIRST_EPOCH, edition.number)]:
            versions[epoch] = max(number, versions.get(epoch, 0))
    return versions


def revoked_entries(editions: Iterable[Revoked]) -> frozenset[bytes]:
    """Return the node ids and fleet entries of all these lists."""
    return frozenset(entry for edition in editions for entry in edition.nodes if not entry.startswith(EPOCH_PREFIX))


def supersedes(new: Revoked, old: Revoked) -> bool:
    """Return whether the CA knew of ``old`` when it signed ``new``. Only then is a missing entry a removal."""
    if new.number <= old.number:
        return False
    known = version_vector(new)
    return all(known.get(epoch, 0) >= number for epoch, number in version_vector(old).items())


def current_editions(editions: Iterable[Revoked]) -> tuple[Revoked, ...]:
    """Return the lists that no other supersedes, by ascending number. Only a restored backup leads to several."""
    distinct: dict[tuple[int, tuple[bytes, ...]], Revoked] = {}
    for edition in editions:  # Anyone can turn an ECDSA signature into a second valid one, so the first copy stays.
        distinct.setdefault((edition.number, edition.nodes), edition)
    ordered = [distinct[key] for key in sorted(distinct)]
    return tuple(old for old in ordered if not any(supersedes(new, old) for new in ordered))


def genuine(revoked: Revoked, authority: x509.Certificate) -> bool:
    """Return whether the list is well formed and signed by the CA with the certificate ``authority``."""
    key = load_public_key(authority.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
    payload = revoked_payload(revoked.number, b"".join(revoked.nodes))
    well_formed = all(len(entry) == NODE_ID_BYTES for entry in revoked.nodes)
    return well_formed and verify(key, REVOKED_CONTEXT, payload, revoked.signature)


def to_message(edition: Revoked) -> messages.Revoked:
    return messages.Revoked(number=edition.number, nodes=b"".join(edition.nodes), signature=edition.signature)


def from_message(message: messages.Revoked) -> Revoked:
    entries = (message.nodes[at : at + NODE_ID_BYTES] for at in range(0, len(message.nodes), NODE_ID_BYTES))
    return Revoked(message.number, tuple(entries), message.signature)


def to_document(edition: Revoked) -> dict[str, Any]:
    nodes = [node_id_text(node) for node in edition.nodes]
    return {"number": edition.number, "nodes": nodes, "signature": edition.signature.hex()}


def from_document(document: Any) -> Revoked:
    """Inverse of :func:`to_document`. Raises ValueError."""
    try:
        number, nodes = int(document["number"]), tuple(map(parse_node_id, document["nodes"]))
        if not 0 <= number < 1 << 32:
            raise ValueError("the revocation list's version number is out of range (0 to 2^32 - 1)")
        return Revoked(number, nodes, bytes.fromhex(document["signature"]))
    except (KeyError, TypeError, OverflowError, DsdpError) as error:
        raise ValueError(str(error)) from error


def read_revoked(directory: Path) -> Revoked:
    """Read the list in a directory, or an empty one if there is none.

    Raises :class:`TrustError` if it is damaged or cannot be read.
    """
    path = directory / FILE
    try:
        return from_document(from_json(path.read_bytes()))
    except FileNotFoundError:
        return Revoked()
    except OSError as error:
        raise TrustError(f"{path} cannot be read: {error.strerror}.") from error
    except ValueError as error:
        raise TrustError(
            f"{path} is damaged: {error}.", "Delete the file: every cluster member has a copy of this revocation list."
        ) from error


def keep_revoked(directory: Path, revoked: Revoked) -> None:
    """Write the list into a directory. Raises OSError."""
    replace_file(directory / FILE, json.dumps(to_document(revoked), indent=1).encode() + b"\n", 0o644)
