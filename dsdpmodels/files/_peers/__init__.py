"""Peers as a source of the model store (spec/weights.md). The node supplies the connections through `use_peers`."""

from ._download import fetch_headers, fetch_layers, fetch_model, fetch_text, is_fetchable_name
from ._index import index_file, shared_files
from ._sources import Source, SourceFailed, find_model, use_peers

__all__ = [
    "Source", "SourceFailed", "fetch_headers", "fetch_layers", "fetch_model", "fetch_text", "find_model",
    "index_file", "is_fetchable_name", "shared_files", "use_peers",
]  # fmt: skip
