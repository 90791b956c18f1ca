"""Change the revocation list while connected to the cluster, and report which machines confirmed the change.

The list is signed by the cluster's certificate authority, and a peer confirms it by sending it back.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import trio

from dsdproto.identity import IdentityError, node_id_text, parse_node_id, short_node_id
from dsdproto.registry import Role
from reference_nodes.cli.network import client_config
from reference_nodes.lifecycle.renewal import renew_here
from reference_nodes.lifecycle.revocation import Revocation
from reference_nodes.local.terminal_output import one_line
from reference_nodes.network.known_addresses import load_known, local_addresses_and_interfaces
from reference_nodes.node import open_node
from reference_nodes.paths import CLIENT_NAME, DEFAULT_NAME, node_dir
from reference_nodes.trust import Cluster, NodeIdentity, NoIdentity, create_identity
from reference_nodes.trust.home import local_identities
from reference_nodes.trust.lists import fleet_entry
from reference_nodes.trust.members import Member, members
from reference_nodes.trust.revoked import EPOCH_FILE
from reference_nodes.trust.tokens import fleet_tokens

COLLECT_S = 2.0
"""Seconds to find nodes and receive their revocation lists, before a new list is signed."""
CONFIRM_S = 3.0
"""Seconds to wait for confirmations."""
POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class Delivery:
    """The result of :func:`publish`. Each table has machine names by node id."""

    changed: bool
    confirmed: dict[bytes, str]
    unconfirmed: dict[bytes, str]
    """Machines that were connected, but did not send the new list back."""
    unreached: dict[bytes, str]

    def document(self) -> dict[str, Any]:
        tables = {"confirmed": self.confirmed, "unconfirmed": self.unconfirmed, "unreached": self.unreached}
        return {
            key: [{"name": name, "node": node_id_text(node)} for node, name in table.items()]
            for key, table in tables.items()
        }

    def text(self) -> str:
        lines = [f"confirmed:   {_names(self.confirmed) or 'no running node'}"]
        if self.unconfirmed:
            lines.append(f"no response: {_names(self.unconfirmed)}")
        if self.unreached:
            lines.append(f"not reached: {_names(self.unreached)}")
            lines.append("These machines are updated as soon as they connect to a member that has the list.")
        return "\n".join(lines)


def known_machines(cluster: Cluster) -> list[Member]:
    """Return the machines that joined, those of fleets, and peers of this machine that joined after its backup."""
    found = {member.node: member for member in members(cluster.directory)}
    store = cluster.trust_store
    store.refresh()
    # A reusable fleet token records the machines that joined with it. Skip the fleets that are revoked.
    for token in fleet_tokens(cluster):
        for enrollment in () if fleet_entry(token.id) in store.entries else token.enrollments(time.time()):
            found.setdefault(
                enrollment.node_id,
                Member(enrollment.node_id, None, enrollment.name, enrollment.address, f"fleet {token.id}"),
            )
    own = local_identities(cluster.directory.parent, cluster.cluster_id)
    for identity in own if (cluster.directory / EPOCH_FILE).exists() else ():
        for text, addresses in load_known(identity.directory).nodes.items():
            with suppress(IdentityError):
                node = parse_node_id(text)
                found.setdefault(node, Member(node, None, "unknown", ", ".join(addresses), "not in backup"))
    return list(found.values())


async def publish(args: argparse.Namespace, cluster: Cluster, change: Callable[[], bool]) -> Delivery:
    """Collect the members' lists, apply ``change``, and wait for confirmations.

    :param change: signs the new list and returns whether it had an effect. It is repeated if another list arrives late.
    """
    identity, store = _client_identity(cluster), cluster.trust_store
    config, _ = await client_config(args, identity)
    config = replace(config, roles=identity.asking_roles, known=local_addresses_and_interfaces(identity)[0])
    online = config.interfaces is not None or config.peers or config.known
    own = {each.node_id: "this machine" for each in local_identities(cluster.directory.parent)}
    reached: dict[bytes, str] = {}
    confirmed: set[bytes] = set()
    async with open_node(config) as node:
        revocation = node.peers.barred
        assert isinstance(revocation, Revocation)
        node.peers.take_roles(tuple(Role))  # A client would dial only leaders and voters.
        await trio.sleep(COLLECT_S if online else 0)
        changed, signed = change(), store.editions  # the signed lists now in force
        revocation.enforce()
        names = {member.node: member.name for member in known_machines(cluster)}
        expected = names.keys() - own.keys()
        with trio.move_on_after(CONFIRM_S if online else 0):
            while True:
                await trio.sleep(POLL_S)
                # If another list has arrived since signing, apply the change on top of it and confirm again.
                if store.editions != signed:
                    changed, signed, confirmed = change() or changed, store.editions, set()
                    revocation.enforce()
                reached |= {link.peer_id: link.name for link in node.links_to()}
                confirmed |= {peer for peer in reached if not signed or revocation.confirmed_by(peer)}
                if confirmed and confirmed >= (expected | reached.keys()) - store.entries:
                    break
    names = names | {peer: name for peer, name in reached.items() if name != DEFAULT_NAME or peer not in names} | own
    groups = confirmed, reached.keys() - confirmed, expected - reached.keys()
    return Delivery(changed, *({peer: names[peer] for peer in sorted(group - store.entries)} for group in groups))


def _client_identity(cluster: Cluster) -> NodeIdentity:
    """Return an identity to connect with. This machine has the CA, so it creates or renews one if needed."""
    home = cluster.directory.parent
    if not node_dir(home, CLIENT_NAME).exists():
        return create_identity(cluster, home, CLIENT_NAME)
    for identity in sorted(local_identities(home, cluster.cluster_id), key=lambda each: each.name != CLIENT_NAME):
        return renew_here(cluster, identity) if identity.needs_renewal else identity
    raise NoIdentity(
        f"{node_dir(home, CLIENT_NAME)} is not an identity of this cluster.",
        "Move that directory elsewhere and try again.",
    )


def _names(machines: dict[bytes, str]) -> str:
    return ", ".join(sorted(f"{one_line(name)} ({short_node_id(node)})" for node, name in machines.items()))
