"""State shared by all HTTP routes."""

from __future__ import annotations

import time
from dataclasses import dataclass, field

from reference_nodes.callers.usage import UsageLog
from reference_nodes.http.base.access import Access
from reference_nodes.http.base.embedding_pool import EmbeddingPool
from reference_nodes.http.base.metrics import Metrics
from reference_nodes.http.base.options import HttpOptions
from reference_nodes.http.base.peer_embeddings import PeerEmbeddings
from reference_nodes.running import Node
from reference_nodes.text.models.catalogue import Catalogue


@dataclass(frozen=True, slots=True)
class Service:
    """The node, options, access policy, model catalog and metrics of one HTTP server."""

    node: Node
    options: HttpOptions
    access: Access
    catalogue: Catalogue
    metrics: Metrics
    usage: UsageLog
    started: int = field(default_factory=lambda: int(time.time()))
    """Unix time at which the server started."""
    embeddings: EmbeddingPool = field(init=False)
    peer_embeddings: PeerEmbeddings = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "embeddings", EmbeddingPool(self.node.nursery, self.node.config.compute))
        object.__setattr__(self, "peer_embeddings", PeerEmbeddings(self.node, self.embeddings))
