"""Who was put out of a cluster: a list that the authority signs and every node keeps (SPEC.md, clause J-13)."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from dsdproto.errors import DsdpError
from dsdproto.identity import REVOKED_CONTEXT, node_id_text, parse_node_id, revoked_payload, sign, verify
from dsdproto.registry import MAX_REVOKED
from reference_nodes.paths import replace_file
from reference_nodes.trust.authority import BEGIN_ANEW, Cluster
from reference_nodes.trust.certificates import TrustError, load_public_key

FILE = "revoked.json"


@dataclass(frozen=True, slots=True)
class Revoked:
    """One edition of the list. A higher number takes the place of a lower one."""

    number: int = 0
    nodes: tuple[bytes, ...] = ()
    """32 bytes each, ascending"""
    signature: bytes = b""


def read_revoked(directory: Path) -> Revoked:
    """What is kept in a directory; an empty list where there is none.

    Raises :class:`TrustError` for one that is damaged or cannot be read.
    """
    path = directory / FILE
    try:
        found = json.loads(path.read_text("utf-8"))
        nodes = tuple(parse_node_id(text) for text in found["nodes"])
        return Revoked(int(found["number"]), nodes, bytes.fromhex(found["signature"]))
    except FileNotFoundError:
        return Revoked()
    except OSError as error:
        raise TrustError(f"{path} cannot be read: {error.strerror}.") from error
    except (ValueError, KeyError, TypeError, DsdpError) as error:
        raise TrustError(f"{path} is damaged: {error}.", "Copy it from another machine of the cluster.") from error


def keep_revoked(directory: Path, revoked: Revoked) -> None:
    nodes = [node_id_text(node) for node in revoked.nodes]
    document = {"number": revoked.number, "nodes": nodes, "signature": revoked.signature.hex()}
    replace_file(directory / FILE, json.dumps(document, indent=1).encode() + b"\n", 0o644)


def genuine(revoked: Revoked, authority: x509.Certificate) -> bool:
    """Whether the authority of that certificate has signed it."""
    key = load_public_key(authority.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
    payload = revoked_payload(revoked.number, b"".join(revoked.nodes))
    return verify(key, REVOKED_CONTEXT, payload, revoked.signature)


def revoke(cluster: Cluster, node_id: bytes, *, undo: bool = False) -> Revoked:
    """Sign and keep a new edition with this node, or without it. Raises :class:`TrustError` if the list is full."""
    before = read_revoked(cluster.directory)
    nodes = tuple(sorted({*before.nodes} - {node_id} if undo else {*before.nodes, node_id}))
    if len(nodes) > MAX_REVOKED:
        raise TrustError(f"{MAX_REVOKED} nodes are revoked already.", BEGIN_ANEW)
    number = before.number + 1
    signature = sign(cluster.key, REVOKED_CONTEXT, revoked_payload(number, b"".join(nodes)))
    revoked = Revoked(number, nodes, signature)
    keep_revoked(cluster.directory, revoked)
    return revoked
