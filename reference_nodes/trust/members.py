"""The list of machines that joined a cluster, stored with its CA. It maps names to node and client identities."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass
from pathlib import Path

from dsdproto.identity import IdentityError, node_id_text, parse_node_id
from dsdpsystem._files import inherit_owner
from reference_nodes.local import locks
from reference_nodes.paths import replace_file
from reference_nodes.trust.authority import Cluster
from reference_nodes.trust.certificates import TrustError
from reference_nodes.trust.tokens import fleet_tokens

log = logging.getLogger("dsdp.join")

FILE = "members.jsonl"
DENIED = "denied"
"""File in the CA's directory with the IDs of nodes whose certificates are not renewed, one per line."""


@dataclass(frozen=True, slots=True)
class Member:
    """One machine that joined."""

    node: bytes
    """node id, 32 bytes"""
    client: bytes | None
    """node ID of the machine's client identity (clause J-11)"""
    name: str
    address: str
    """the address that it joined from"""
    joined: str
    """time of joining, ISO 8601"""


def begin_list(cluster: Cluster) -> None:
    """Create a new cluster's empty member list, which shows that nobody has joined. Older clusters may have none."""
    (cluster.directory / FILE).touch()
    inherit_owner(cluster.directory / FILE)


def founded_alone(cluster: Cluster) -> bool:
    """Return True only if it is certain that no other machine has ever joined."""
    try:
        return (cluster.directory / FILE).stat().st_size == 0 and not fleet_tokens(cluster)
    except (OSError, ValueError, TrustError):
        return False


def member_line(member: Member) -> str:
    """Encode one line of the file."""
    line = {
        "node": node_id_text(member.node),
        "client": None if member.client is None else node_id_text(member.client),
        "name": member.name,
        "address": member.address,
        "joined": member.joined,
    }
    return json.dumps(line) + "\n"


def remember(cluster: Cluster, member: Member) -> None:
    """Append a member to the list, atomically and durably. Raises OSError."""
    path = cluster.directory / FILE
    with locks.exclusive(cluster.directory / "lock"):
        before = path.read_bytes().splitlines() if path.exists() else []
        replace_file(path, b"\n".join([*before, member_line(member).encode()]), 0o644)


def members(directory: Path) -> list[Member]:
    """Return the latest record of each node that joined. Damaged lines are logged and skipped. Raises OSError."""
    path = directory / FILE
    found: dict[bytes, Member] = {}
    for number, line in enumerate(path.read_bytes().splitlines() if path.exists() else (), 1):
        try:
            row = json.loads(line)
            node = parse_node_id(row["node"])
            client = row["client"] and parse_node_id(row["client"])
            found[node] = Member(node, client or None, row["name"], row["address"], row["joined"])
        except (ValueError, KeyError, TypeError, IdentityError):  # Earlier versions left half a line on a full disk.
            log.warning(
                "%s, line %d is damaged; the member recorded there can be revoked only by its full id, not by name",
                path,
                number,
            )
    return list(found.values())


def denied(cluster: Cluster) -> set[bytes]:
    """Return the IDs of the nodes that are denied renewal. Raises IdentityError if the file is malformed."""
    path = cluster.directory / DENIED
    return {parse_node_id(line) for line in path.read_text("utf-8").split()} if path.exists() else set()


def barred(cluster: Cluster) -> set[bytes]:
    """Return the IDs that may not get a certificate: denied and revoked nodes, and the clients of denied ones."""
    store = cluster.trust_store
    store.refresh()
    nodes = denied(cluster)
    clients = {member.client: member.node for member in members(cluster.directory) if member.client}
    return nodes | store.entries | {client for client, node in clients.items() if node in nodes}
