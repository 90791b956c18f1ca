"""Tell a joining node where the cluster's nodes listen (clause J-17).

The join service may be another process than the node, so each node leaves its addresses in its identity directory.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from dsdproto.wire.messages import MAX_JOINED_ADDRESS_BYTES
from reference_nodes.addresses import into_token, peer_address
from reference_nodes.network.interfaces import is_loopback
from reference_nodes.network.known_addresses import load_known, merge_unique
from reference_nodes.paths import replace_file
from reference_nodes.trust import Cluster
from reference_nodes.trust.home import local_identities

log = logging.getLogger("dsdp.join")

FILE = "addresses.txt"


def save_addresses(directory: Path, own: str, advertised: Sequence[str]) -> None:
    """Store where a node listens. Its bare port stays valid when the machine's address changes."""
    addresses = (":" + own.rpartition(":")[2], own, *advertised)
    try:
        replace_file(directory / FILE, "\n".join(addresses).encode(), 0o600)
    except OSError as error:
        log.info("cannot save this node's address for joining nodes: %s", error)


def addresses_for(cluster: Cluster, joiner: str) -> str | None:
    """Return the ``addresses`` of JOINED for the node at HOST:PORT ``joiner``, or None if none are known."""
    lists: list[Sequence[str]] = []
    for identity in local_identities(cluster.directory.parent, cluster.cluster_id):
        with suppress(OSError, ValueError):
            lists.append((identity.directory / FILE).read_text("ascii").split())
        known = load_known(identity.directory)
        lists += [known.own, *reversed(list(known.nodes.values()))]
    text = ""
    for address in merge_unique(lists):
        longer = f"{text} {into_token(address)}".strip()
        if (_is_local(joiner) or not _is_local(address)) and len(longer.encode()) <= MAX_JOINED_ADDRESS_BYTES:
            text = longer
    return text or None


def _is_local(address: str) -> bool:
    """Return whether an address would lead every machine to itself."""
    host, _ = peer_address(address) or ("", 0)
    return is_loopback(host) or host in ("0.0.0.0", "::")
