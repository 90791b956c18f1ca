"""Which models the running nodes have loaded, read from their status documents."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files._store import find
from dsdpmodels.files.models_store import Q4
from dsdproto.identity import node_id_text
from reference_nodes._display.status_view import StatusView, names_in, short, trusted_fields
from reference_nodes.cli.options import asking_name, home_of
from reference_nodes.cli.status_command import nodes_found
from reference_nodes.errors import NodeError
from reference_nodes.process_file import Elsewhere, process_of
from reference_nodes.trust import NodeIdentity, load_identity
from reference_nodes.trust._home import local_identities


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
        for offer in node["models"]
    )


async def loaded_here(args: argparse.Namespace) -> dict[str, list[LoadedModel] | None]:
    """Return the models of each node that runs on this machine, by identity name; None if it did not respond."""
    home, documents = home_of(args), []
    running = {each.directory.name: node_id_text(each.node_id) for each in local_identities(home) if _is_running(each)}
    if running:
        with suppress(NodeError):
            documents = await nodes_found(args, load_identity(home, asking_name(home, None)))
    responded, models = {StatusView(each)["node"].text for each in documents}, loaded_models(documents)
    return {
        name: [each for each in models if each.node == node] if node in responded else None
        for name, node in running.items()
    }


def names_of(model: str) -> set[str]:
    """Return the names under which nodes may report a model that the user named, with its 4-bit version."""
    whole = model.removesuffix(Q4)
    names = {whole}
    with suppress(ModelError, UnsupportedModel):
        if manifest := find(whole):
            names.add(manifest.served_name)
    return {name + Q4 for name in names} | (names if model == whole else set())


async def removal_risk(args: argparse.Namespace, models: Iterable[str]) -> str:
    """Return why removing these models could break a node on this machine, or an empty string."""
    nodes = await loaded_here(args)
    for model in models:
        for name, loaded in nodes.items():
            if loaded is None:
                return f"node {name!r} is running but did not respond, and may be using {model}."
            if names_of(model) & {each.model for each in loaded}:
                return f"node {name!r} is using {model}."
    return ""


def _is_running(identity: NodeIdentity) -> bool:
    try:
        return process_of(identity.directory) is not None
    except Elsewhere:
        return True
