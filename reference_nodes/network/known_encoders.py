"""Remember which peers encode images, so that one that is asleep is not mistaken for none (spec/encoding.md)."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from dsdproto.identity import node_id_text
from dsdproto.registry import Feature, Role
from reference_nodes.network.known_addresses import KnownEncoder
from reference_nodes.network.link import Link

MAX_ABSENCE_DAYS = 7
"""After this, a machine counts as retired. Otherwise, chats with an earlier image would be refused forever."""
MAX_ENCODERS = 32


def today() -> int:
    """Return the number of days since 1970."""
    return int(time.time() // 86400)


@dataclass(slots=True)
class KnownEncoders:
    """The encoders that a node has linked to. ``dsdp up`` stores them with the known addresses."""

    by_node: dict[str, KnownEncoder] = field(default_factory=dict)
    """by node ID"""
    lost_at: float = -inf
    """when the link to one last ended, on Trio's clock"""

    def record(self, link: Link) -> bool:
        """Record whether a link's peer encodes as of now, and return that."""
        name = node_id_text(link.peer_id)
        self.by_node.pop(name, None)
        if link.peer is None or Feature.ENCODING not in link.peer.features or set(link.peer.roles) == {Role.CLIENT}:
            return False
        targets = tuple(offer.name for offer in link.peer.models if offer.role == Role.VERIFIER)
        self.by_node[name] = KnownEncoder(today(), None if link.certified is None else targets)
        if len(self.by_node) > MAX_ENCODERS:
            del self.by_node[next(iter(self.by_node))]
        return True

    def any_away(self, model: str, links: Iterable[Link]) -> bool:
        """Return whether an encoder for ``model`` is missing from the current ``links``."""
        linked = {node_id_text(link.peer_id) for link in links}
        return any(
            name not in linked and (each.targets is None or model in each.targets)
            for name, each in self.by_node.items()
            if abs(today() - each.day) <= MAX_ABSENCE_DAYS
        )
