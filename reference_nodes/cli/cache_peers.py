"""Ask every node of the cluster to delete this machine's prompts, for ``dsdp cache clear`` and ``leave``."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import trio

from dsdpmodels.files.scratch import size_text
from dsdproto.errors import NodeError
from dsdproto.identity import node_id_text
from dsdproto.registry import MAX_CLEAR_CLIENTS, Role
from reference_nodes.cli.asking import OwnNode, open_asker
from reference_nodes.cli.status_command import nodes_found, short
from reference_nodes.cluster.status_view import StatusView, names_in, trusted_fields
from reference_nodes.local.pid_file import NodeNotLocal, process_of
from reference_nodes.network.known_members import known_members
from reference_nodes.paths import CLIENT_NAME
from reference_nodes.trust import NodeIdentity
from reference_nodes.trust.home import local_identities

CLEAR_TIMEOUT_S = 30.0


@dataclass(slots=True)
class Outcome:
    """One entry of ``machines`` in the command's JSON."""

    machine: str
    freed: int = 0
    error: str | None = "it did not respond"

    def __str__(self) -> str:
        if self.error is not None:
            return f"not cleared on {self.machine}: {self.error}"
        freed = f", {size_text(self.freed)} freed" if self.freed else ""
        return f"cleared this machine's prompts on {self.machine}{freed}"


def local_failures(errors: Sequence[str]) -> list[Outcome]:
    """Return the outcomes for the errors of ``clear_files``."""
    return [Outcome("this machine", error=error) for error in errors]


async def clear_cluster(args: argparse.Namespace, identity: NodeIdentity) -> list[Outcome]:
    """Return an outcome for each machine that may have the prompts, reachable or not. Raises NodeError."""
    if Role.CLIENT not in identity.asking_roles:
        return []  # It cannot have sent any.
    clients = _local_ids(identity)
    documents = [*map(StatusView, await nodes_found(args, identity))]
    expected = known_members(identity)
    revoked = {*map(node_id_text, identity.trust_store.entries)}
    for document in documents:
        # A node that listens nowhere, or behind NAT, is known only from its peers' links.
        for entry in (document, *(link for link in document["links"] if link["roles"].value != ["client"])):
            expected.setdefault(entry["node"].text, "")
        # One that is off may have joined or served while this machine was away.
        for entry in (*trusted_fields(document)["members"], *trusted_fields(document)["departed"]):
            if (node := entry["node"].text) not in revoked:
                expected[node] = expected.get(node) or entry["machine"].text
    names = names_in(*map(trusted_fields, documents))
    outcomes = {
        node: Outcome(names.get(node) or StatusView(name).text or short(node))
        for node, name in expected.items()
        if node and node not in map(node_id_text, clients)
    }
    for each in local_identities(identity.directory.parents[1], identity.cluster_id):
        if _is_running(each):  # It has the responses of its web UI and API, even if it cannot be reached.
            outcomes[node_id_text(each.node_id)] = Outcome(names.get(node_id_text(each.node_id)) or each.name)
    async with trio.open_nursery() as nursery:
        for node, document in {each["node"].text or each["asked_at"].text: each for each in documents}.items():
            outcome = outcomes.setdefault(node, Outcome(names.get(node) or document["asked_at"].text))
            if not document["error"]:
                nursery.start_soon(_clear, document["asked_at"].text, identity, clients, outcome)
            elif document["error"]["code"].text == OwnNode.code:
                outcome.error = "this machine's node rejects its own identity; restart it to empty its memory"
    return sorted(outcomes.values(), key=lambda outcome: outcome.machine)


async def clear_before_leaving(args: argparse.Namespace, identities: Sequence[NodeIdentity]) -> list[Outcome]:
    """Clear in each cluster of these identities. If one is revoked or has expired, name the machines that are known."""
    by_cluster: dict[bytes, NodeIdentity] = {}
    for identity in sorted(identities, key=lambda each: each.name != CLIENT_NAME):
        if Role.CLIENT in identity.asking_roles:
            by_cluster.setdefault(identity.cluster_id, identity)
    outcomes = []
    for identity in by_cluster.values():
        try:
            identity.check_validity()
            identity.check_membership()
            outcomes += await clear_cluster(args, identity)
        except NodeError as error:
            local = {*map(node_id_text, _local_ids(identity))}
            names = [name or short(node) for node, name in known_members(identity).items() if node not in local]
            outcomes += [Outcome(StatusView(name).text, error=error.text) for name in names or ["other machines"]]
    return outcomes


def _is_running(identity: NodeIdentity) -> bool:
    try:
        return process_of(identity.directory) is not None
    except NodeNotLocal:
        return True


def _local_ids(identity: NodeIdentity) -> list[bytes]:
    """Return the node ids under which this machine's commands, web UI and APIs open sessions."""
    local = local_identities(identity.directory.parents[1], identity.cluster_id)
    return sorted({identity.node_id, *(each.node_id for each in local if Role.CLIENT in each.asking_roles)})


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
