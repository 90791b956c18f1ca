"""What the node of ``dsdp up`` knows of the network. It is kept, so that the next start and the commands that ask on
this machine begin with it: many networks carry no multicast.

It lies in the section ``network`` of ``up.json``, whose other sections are :mod:`reference_nodes.up.memory`'s.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from reference_nodes.addresses import peer_address
from reference_nodes.errors import NodeError
from reference_nodes.paths import replace_file
from reference_nodes.textfiles import from_json
from reference_nodes.trust import NodeIdentity, read_identity

FILE = "up.json"
SECTION = "network"


@dataclass(frozen=True, slots=True)
class Known:
    """Addresses are HOST:PORT, and any of them may be stale."""

    own: tuple[str, ...] = ()
    """where the node listens"""
    named: tuple[str, ...] = ()
    """its ``--peer``"""
    interfaces: tuple[str, ...] = ()
    """its ``--interface``"""
    nodes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """where the nodes listen that it was linked to, by their ids; the one that was met last is the last"""
    reached: tuple[str, ...] = ()
    """the node through which it joined; ``peers`` of the file"""


def recall_known(directory: Path) -> Known:
    """What lies in an identity's directory, as far as it can be read."""
    document = _document(directory)
    section = mapping(document.get(SECTION))
    return Known(
        _addresses(section.get("own")),
        _addresses(section.get("named")),
        texts(section.get("interfaces")),
        {node: _addresses(addresses) for node, addresses in mapping(section.get("nodes")).items()},
        _addresses(document.get("peers")),
    )


def keep_known(directory: Path, known: Known) -> None:
    """Raises OSError."""
    section = asdict(known)
    document = {**_document(directory), "peers": section.pop("reached"), SECTION: section}
    replace_file(directory / FILE, json.dumps(document, indent=1).encode() + b"\n", 0o600)


def known_section(directory: Path) -> dict[str, Any]:
    """This module's part of the file, for whoever writes the rest anew."""
    return {key: value for key, value in _document(directory).items() if key == SECTION}


def recall_all(identity: NodeIdentity) -> list[Known]:
    """Return what each of this machine's nodes in the cluster of ``identity`` knows."""
    found = []
    for path in sorted(identity.directory.parent.glob(f"*/{FILE}")):
        with suppress(NodeError):
            if read_identity(path.parent, check=False).cluster_id == identity.cluster_id:
                found.append(recall_known(path.parent))
    return found


def known_here(identity: NodeIdentity) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """(addresses, interfaces) that this machine's nodes in the cluster of ``identity`` know; their own come first."""
    found = recall_all(identity)
    others = [addresses for known in found for addresses in (known.named, known.reached, *known.nodes.values())]
    return joined([known.own for known in found] + others), joined(known.interfaces for known in found)


def joined(lists: Iterable[Iterable[str]]) -> tuple[str, ...]:
    """All that they hold, each once, in their order."""
    return tuple(dict.fromkeys(item for items in lists for item in items))


def mapping(value: Any) -> dict[str, Any]:
    """A JSON value that should be an object; an empty one where it is not."""
    return value if isinstance(value, dict) else {}


def texts(value: Any) -> tuple[str, ...]:
    """The strings of a JSON value that should be a list of them."""
    return tuple(item for item in value if isinstance(item, str)) if isinstance(value, list) else ()


def _addresses(value: Any) -> tuple[str, ...]:
    return tuple(filter(peer_address, texts(value)))


def _document(directory: Path) -> dict[str, Any]:
    try:
        return mapping(from_json((directory / FILE).read_bytes()))
    except (OSError, ValueError):
        return {}
