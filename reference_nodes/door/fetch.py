"""The verb `fetch`: downloads a model from peers with the model store's code, but into memory."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from hashlib import sha256
from io import BytesIO

from dsdpmodels.files._peers._sources import SourceFailed, find_model, use_peers
from reference_nodes.network.weights.client import find_sources
from reference_nodes.trust import NodeIdentity


def fetch_digests(identity: NodeIdentity, peers: Sequence[str], model: str) -> dict[str, str]:
    """Return the SHA-256 of each file in hex, or nothing if the download fails. Blocks."""
    addresses = [(host, int(port)) for host, _, port in (peer.rpartition(":") for peer in peers)]
    with use_peers(partial(find_sources, identity, addresses)):
        found = find_model(model, lambda *progress: None)
    digests = {}
    for name, file in found[1].items() if found else ():
        content = BytesIO()
        try:
            file.read_all(content, lambda offset: None)
        except SourceFailed:
            return {}
        digests[name] = sha256(content.getvalue()).hexdigest()
    return digests
