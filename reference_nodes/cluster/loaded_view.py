"""The models that nodes have loaded, from their status documents."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from reference_nodes.cluster.status_view import StatusView, is_engine_entry, names_in, short, trusted_fields


class LoadedModel(NamedTuple):
    """One model in one node's memory."""

    model: str
    machine: str
    node: str
    role: str
    max_context: int
    """In tokens."""


def loaded_models(documents: Iterable[dict[str, Any]]) -> list[LoadedModel]:
    """Return the models in these status documents, sorted. All text is safe to print."""
    nodes = [trusted_fields(StatusView(document)) for document in documents]
    names = names_in(*nodes)
    return sorted(
        LoadedModel(
            offer["name"].text,
            names.get(node["node"].text) or short(node["node"].text),
            node["node"].text,
            offer["role"].text,
            int(offer["max_context"].number),
        )
        for node in nodes
        if not is_engine_entry(node)
        for offer in (*node["models"], *node["embedding_models"])
    )
