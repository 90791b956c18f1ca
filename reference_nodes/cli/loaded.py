"""Which models the running nodes have loaded. Status documents are only displayed; decisions use HELLO (C-12)."""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

import trio

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.embedding import is_in_use
from dsdpmodels.files._names import spellings
from dsdpmodels.files._store import find, own_models
from dsdpmodels.files.models_store import Q4
from dsdproto.errors import NodeError
from reference_nodes.cli.network import client_config
from reference_nodes.cli.options import home_of
from reference_nodes.cli.status_command import LISTEN_SECONDS, _announced
from reference_nodes.local.pid_file import NodeNotLocal, process_of
from reference_nodes.node import Node, open_node
from reference_nodes.paths import asking_name
from reference_nodes.trust import NodeIdentity, load_identity
from reference_nodes.trust.home import local_identities

CONNECT_TIMEOUT_S = 3.0


@asynccontextmanager
async def client_of(args: argparse.Namespace, nodes: Collection[NodeIdentity]) -> AsyncIterator[Node]:
    """Open a client, and wait briefly for its links to these local nodes. Raises NodeError."""
    home = home_of(args)
    identity = load_identity(home, asking_name(home, None))
    config, _ = await client_config(args, identity)
    if config.interfaces is not None:  # By itself, a client dials only leaders and voters.
        found = await _announced(args, identity, trio.move_on_after(LISTEN_SECONDS))
        announced = [address for addresses in found for address in addresses]
        config = replace(config, known=(*config.known, *announced))
    async with open_node(config) as client:
        with trio.move_on_after(CONNECT_TIMEOUT_S):
            while not all(client.link_to(each.node_id) for each in nodes):
                await client.peers.wait_for_change()
        yield client


async def loaded_here(args: argparse.Namespace) -> dict[str, set[str] | None]:
    """Return the models of each node that runs on this machine, by identity name; None if it did not respond."""
    running = [each for each in local_identities(home_of(args)) if is_running(each)]
    models: dict[bytes, set[str]] = {}
    if running:
        with suppress(NodeError):
            async with client_of(args, running) as client:
                for peer in client.reports.peers():
                    models[peer.hello.node_id] = {offer.name for offer in peer.hello.models}
    return {each.directory.name: models.get(each.node_id) for each in running}


def names_of(model: str) -> set[str]:
    """Return the names under which nodes may report a model that the user named, with its 4-bit version."""
    base_name = model.removesuffix(Q4)
    names = {base_name}
    with suppress(ModelError, UnsupportedModel):
        if manifest := find(base_name):
            names.add(manifest.served_name)
            if manifest.path and not manifest.external:  # Deleting its files would break links to them.
                target = manifest.path.resolve()
                names |= {name for path, name in own_models().items() if Path(path).resolve() == target}
    return {name + Q4 for name in names} | (names if model == base_name else set())


async def removal_risk(args: argparse.Namespace, models: Iterable[str]) -> str:
    """Return why removing these models could break a node on this machine, or an empty string."""
    nodes = await loaded_here(args)
    for model in models:
        names = names_of(model)
        if any(map(is_in_use, names)):
            return f"a node is using {model} for embeddings."
        for name, loaded in nodes.items():
            if loaded is None:
                return f"node {name!r} is running but did not respond, and may be using {model}."
            if any(spellings(each, loaded) for each in names):
                return f"node {name!r} is using {model}."
    return ""


def is_running(identity: NodeIdentity) -> bool:
    try:
        return process_of(identity.directory) is not None
    except NodeNotLocal:
        return True
