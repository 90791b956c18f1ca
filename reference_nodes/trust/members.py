"""Who was let into a cluster, kept beside its authority: names are for people, and a machine has two identities."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

from dsdproto.identity import node_id_text, parse_node_id
from reference_nodes.trust._tokens import kept_tokens
from reference_nodes.trust.authority import Cluster
from reference_nodes.trust.certificates import TrustError

FILE = "members.jsonl"


@dataclass(frozen=True, slots=True)
class Member:
    """One machine that joined."""

    node: bytes
    """node id, 32 bytes"""
    client: bytes | None
    """that of its client (clause J-11)"""
    name: str
    address: str
    """from which it came"""
    joined: str
    """when, ISO 8601"""


def begin_list(cluster: Cluster) -> None:
    """Of a new cluster: an empty one says that nobody has joined. Older clusters may have members and no list."""
    (cluster.directory / FILE).touch()


def founded_alone(cluster: Cluster) -> bool:
    """Whether nobody ever joined, as far as one can be sure."""
    try:
        fleets = any(kept.terms.machines is not None for kept in kept_tokens(cluster))
        return (cluster.directory / FILE).is_file() and not members(cluster.directory) and not fleets
    except (OSError, ValueError, TrustError):
        return False


def remember(cluster: Cluster, member: Member) -> None:
    """Add a line. Raises OSError."""
    line = {
        "node": node_id_text(member.node),
        "client": None if member.client is None else node_id_text(member.client),
        "name": member.name,
        "address": member.address,
        "joined": member.joined,
    }
    with (cluster.directory / FILE).open("a", encoding="utf-8") as file:
        file.write(json.dumps(line) + "\n")


def members(directory: Path) -> list[Member]:
    """All that joined, by node; of one that joined again what was said last. Raises OSError, ValueError."""
    path = directory / FILE
    found: dict[bytes, Member] = {}
    for line in path.read_text("utf-8").splitlines() if path.exists() else ():
        row = json.loads(line)
        node = parse_node_id(row["node"])
        client = row["client"] and parse_node_id(row["client"])
        found[node] = Member(node, client or None, row["name"], row["address"], row["joined"])
    return list(found.values())
