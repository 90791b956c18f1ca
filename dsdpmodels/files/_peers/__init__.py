"""Peers as a source of the model store (spec/weights.md). The node supplies the connections through `use_peers`."""

from ._download import (
    fetch_headers,
    fetch_layers,
    fetch_model,
    fetch_text,
    fetch_whole,
    find_embedding_model,
    is_fetchable_name,
)
from ._index import gguf_shards, index_file, shared_files
from ._sources import Source, SourceFailed, find_model, use_peers

__all__ = [
    "Source", "SourceFailed", "fetch_headers", "fetch_layers", "fetch_model", "fetch_text", "fetch_whole",
    "find_embedding_model", "find_model", "gguf_shards", "index_file", "is_fetchable_name", "shared_files", "use_peers",
]  # fmt: skip
