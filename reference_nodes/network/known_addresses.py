"""Persist the network addresses that a ``dsdp up`` node has learned.

Many networks block multicast, so the next start and the CLI commands on this machine begin with these addresses. They
are stored in the ``network`` section of ``up.json``. :mod:`reference_nodes.control.saved_state` owns the rest.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from dsdpmodels.disk import from_json
from dsdproto.errors import NodeError
from reference_nodes.addresses import peer_address
from reference_nodes.paths import replace_file
from reference_nodes.trust import NodeIdentity, read_identity

FILE = "up.json"
SECTION = "network"
JOINED_FILE = "cluster-addresses.txt"
"""The nodes' addresses at the time of the join, for a machine whose own node has met none (clause J-17)."""


@dataclass(frozen=True, slots=True)
class KnownEncoder:
    """A peer that encodes images."""

    day: int
    """when it was last seen, in days since 1970"""
    targets: tuple[str, ...] | None
    """the models whose images it may see (clause EN-1); None: all"""


@dataclass(frozen=True, slots=True)
class KnownAddresses:
    """A node's stored network state. Addresses are HOST:PORT, and any of them may be stale."""

    own: tuple[str, ...] = ()
    """where the node listens"""
    named: tuple[str, ...] = ()
    """its ``--peer`` values"""
    interfaces: tuple[str, ...] = ()
    """its ``--interface`` values"""
    nodes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """listen addresses of the nodes that it has linked to, by node ID, most recent last"""
    reached: tuple[str, ...] = ()
    """addresses of the node through which it joined; stored under the key ``peers``"""
    encoders: Mapping[str, KnownEncoder] = field(default_factory=dict)
    """by node ID"""


def load_known(directory: Path) -> KnownAddresses:
    """Load the network state from an identity directory, skipping anything unreadable."""
    document = _document(directory)
    section = mapping(document.get(SECTION))
    return KnownAddresses(
        _addresses(section.get("own")),
        _addresses(section.get("named")),
        texts(section.get("interfaces")),
        {node: _addresses(addresses) for node, addresses in mapping(section.get("nodes")).items()},
        _addresses(document.get("peers")),
        {
            node: KnownEncoder(each["day"], None if each.get("targets") is None else texts(each["targets"]))
            for node, each in mapping(section.get("encoders")).items()
            if isinstance(mapping(each).get("day"), int)
        },
    )


def save_known(directory: Path, known: KnownAddresses) -> None:
    """Save the network state, preserving the file's other sections. Raises OSError."""
    section = asdict(known)
    document = {**_document(directory), "peers": section.pop("reached"), SECTION: section}
    replace_file(directory / FILE, json.dumps(document, indent=1).encode() + b"\n", 0o600)


def known_section(directory: Path) -> dict[str, Any]:
    """Return this module's section of the file, so that code that rewrites the file can preserve it."""
    return {key: value for key, value in _document(directory).items() if key == SECTION}


def load_all_known(identity: NodeIdentity) -> list[KnownAddresses]:
    """Return the stored network state of each of this machine's nodes in the cluster of ``identity``."""
    found = []
    for path in sorted(identity.directory.parent.glob(f"*/{FILE}")):
        with suppress(NodeError):
            if read_identity(path.parent, check=False).cluster_id == identity.cluster_id:
                found.append(load_known(path.parent))
    return found


def local_addresses_and_interfaces(identity: NodeIdentity) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the (addresses, interfaces) stored by local nodes of ``identity``'s cluster, own addresses first."""
    found = load_all_known(identity)
    others = [addresses for known in found for addresses in (known.named, known.reached, *known.nodes.values())]
    if not any(known.nodes for known in found):
        others.append(_load_joined(identity))
    return merge_unique([known.own for known in found] + others), merge_unique(known.interfaces for known in found)


def save_joined(directory: Path, addresses: Sequence[str]) -> None:
    """Store the addresses that the join service has listed. They are only hints, so a failure is ignored."""
    if addresses:
        with suppress(OSError):
            replace_file(directory / JOINED_FILE, "\n".join(addresses).encode(), 0o600)


def _load_joined(identity: NodeIdentity) -> tuple[str, ...]:
    lists = []
    for path in sorted(identity.directory.parent.glob(f"*/{JOINED_FILE}")):
        with suppress(NodeError, OSError, ValueError):
            if read_identity(path.parent, check=False).cluster_id == identity.cluster_id:
                lists.append(_addresses(path.read_text("ascii").split()))
    return merge_unique(lists)


def merge_unique(lists: Iterable[Iterable[str]]) -> tuple[str, ...]:
    """Concatenate the lists, dropping duplicates and preserving order."""
    return tuple(dict.fromkeys(item for items in lists for item in items))


def mapping(value: Any) -> dict[str, Any]:
    """Return ``value`` if it is a JSON object, or else an empty dict."""
    return value if isinstance(value, dict) else {}


def texts(value: Any) -> tuple[str, ...]:
    """Return the strings in ``value`` if it is a JSON list, or else an empty tuple."""
    return tuple(item for item in value if isinstance(item, str)) if isinstance(value, list) else ()


def _addresses(value: Any) -> tuple[str, ...]:
    return tuple(filter(peer_address, texts(value)))


def _document(directory: Path) -> dict[str, Any]:
    try:
        return mapping(from_json((directory / FILE).read_bytes()))
    except (OSError, ValueError):
        return {}
