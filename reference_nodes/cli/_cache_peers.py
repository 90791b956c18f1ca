"""Ask every node of the cluster to delete this machine's prompts, for ``dsdp cache clear``."""

from __future__ import annotations

import argparse
from contextlib import suppress
from dataclasses import dataclass

import trio

from dsdproto.identity import node_id_text
from dsdproto.registry import MAX_CLEAR_CLIENTS, Role
from reference_nodes._display.status_view import StatusView, is_limited, names_in, trusted_fields
from reference_nodes.cli._known_nodes import known_members
from reference_nodes.cli.asking import open_asker
from reference_nodes.cli.status_command import nodes_found, short
from reference_nodes.errors import NodeError
from reference_nodes.trust import NodeIdentity
from reference_nodes.trust.identity import read_identity

CLEAR_TIMEOUT_S = 30.0


@dataclass(slots=True)
class Outcome:
    """One entry of ``machines`` in the command's JSON."""

    machine: str
    freed: int = 0
    error: str | None = "it did not respond"


async def clear_cluster(args: argparse.Namespace, identity: NodeIdentity) -> list[Outcome]:
    """Return an outcome for each machine that may have the prompts, reachable or not. Raises NodeError."""
    if Role.CLIENT not in identity.asking_roles:
        return []  # It cannot have sent any.
    clients = _local_ids(identity)
    documents = [*map(StatusView, await nodes_found(args, identity))]
    expected = known_members(identity)
    for document in documents:
        # A node that listens nowhere, or behind NAT, is known only from its peers' links.
        for entry in (document, *(link for link in document["links"] if link["roles"].value != ["client"])):
            expected.setdefault(entry["node"].text, "")
    names = names_in(*map(trusted_fields, documents))
    local = {*map(node_id_text, clients)}
    outcomes = {
        node: Outcome(names.get(node) or StatusView(name).text or short(node))
        for node, name in expected.items()
        if node and node not in local
    }
    async with trio.open_nursery() as nursery:
        for node, document in {each["node"].text or each["asked_at"].text: each for each in documents}.items():
            if document["error"]["code"].text == "own-node" or not _may_verify(document):
                outcomes.pop(node, None)
                continue
            outcome = outcomes.setdefault(node, Outcome(names.get(node) or document["asked_at"].text))
            if not document["error"]:
                nursery.start_soon(_clear, document["asked_at"].text, identity, clients, outcome)
    return sorted(outcomes.values(), key=lambda outcome: outcome.machine)


def _may_verify(document: StatusView) -> bool:
    return not is_limited(document) or "verifier" in [role.text for role in document["certified_roles"]]


def _local_ids(identity: NodeIdentity) -> list[bytes]:
    """Return the node ids under which this machine's commands, web UI and APIs open sessions."""
    found = {identity.node_id}
    for directory in identity.directory.parent.iterdir():
        with suppress(NodeError):
            other = read_identity(directory, check=False)
            if other.cluster_id == identity.cluster_id and Role.CLIENT in other.asking_roles:
                found.add(other.node_id)
    return sorted(found)


async def _clear(address: str, identity: NodeIdentity, clients: list[bytes], outcome: Outcome) -> None:
    try:
        with trio.move_on_after(CLEAR_TIMEOUT_S), suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async with open_asker(address, identity) as asker:
                error = None
                for at in range(0, len(clients), MAX_CLEAR_CLIENTS):
                    reply = await asker.clear_cache(clients[at : at + MAX_CLEAR_CLIENTS])
                    outcome.freed += reply.freed
                    error = error or reply.error
                outcome.error = error and StatusView(error).text
    except NodeError as failure:
        outcome.error = StatusView(str(failure)).text
