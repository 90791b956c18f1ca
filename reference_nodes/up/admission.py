"""How a machine gets its place in a cluster: it founds one, joins with a token, or has it from before."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import trio

from dsdproto.identity import JoinToken
from reference_nodes.addresses import address_text, split_way
from reference_nodes.joining.join import JoinError, join, places_in
from reference_nodes.network import tls
from reference_nodes.network.connect_errors import ConnectError, TimedOut
from reference_nodes.paths import CLIENT_NAME, cluster_dir, node_dir
from reference_nodes.trust import (
    Cluster,
    NoCluster,
    NodeIdentity,
    TrustError,
    begin,
    create_identity,
    load_cluster,
    load_identity,
)
from reference_nodes.up.moving import is_alone, move

JOIN_OFFSET, PAGE_OFFSET = 1, 2
"""Above its node's port ``dsdp up`` waits for newcomers: with the token that it printed, and with one from the page."""
KNOCK_SECONDS = 3.0


@dataclass(frozen=True, slots=True)
class Place:
    """What this machine has in the cluster."""

    identity: NodeIdentity
    cluster: Cluster | None
    """the authority, on the machine that founded the cluster"""
    how: str
    """``founded``, ``joined`` or ``known``"""
    peers: tuple[str, ...] = ()
    """HOST:PORT of nodes that were reached just now"""
    notes: tuple[str, ...] = ()
    """what people should know of how it went"""


async def enter(home: Path, name: str, token: str | None) -> Place:
    """Found a cluster, join one, or be what this machine was before.

    A cluster that began here, and that nobody joined, is left for that of a token. A token for the cluster that this
    machine is in already renews its certificate, and may be void.

    Raises what :func:`~reference_nodes.joining.join.join` and :func:`~reference_nodes.trust.load_identity` raise.
    """
    if token is not None:
        return await _invited(home, name, JoinToken.parse(token))
    if node_dir(home, name).exists():
        identity = load_identity(home, name)
        return Place(identity, _authority(home, identity), "known")
    if cluster_dir(home).exists():
        cluster = load_cluster(cluster_dir(home))
        return Place(create_identity(cluster, home, name), cluster, "known")
    cluster, identity = begin(home, "dsdp", name)
    if name != CLIENT_NAME and not node_dir(home, CLIENT_NAME).exists():
        create_identity(cluster, home, CLIENT_NAME)
    return Place(identity, cluster, "founded")


async def _invited(home: Path, name: str, token: JoinToken) -> Place:
    notes: tuple[str, ...] = ()
    if is_alone(home, name, token):
        identity, kept = await move(home, name, token)
        notes = (f"left the cluster that began on this machine and that nobody had joined; it is kept in {kept}",)
    else:
        try:
            identity = await join(token, home, name)
        except JoinError as error:
            if not _belongs(home, name, token):
                raise
            note = f"note: {error.text} This machine is in that cluster already, and goes on without a token."
            identity = load_identity(home, name)
            return Place(identity, _authority(home, identity), "known", notes=(note,))
    return Place(identity, _authority(home, identity), "joined", await _nodes_at(token, identity), notes)


def _belongs(home: Path, name: str, token: JoinToken) -> bool:
    try:
        return load_identity(home, name).cluster_id == token.cluster
    except TrustError:
        return False


def _authority(home: Path, identity: NodeIdentity) -> Cluster | None:
    try:
        cluster = load_cluster(cluster_dir(home))
    except NoCluster:
        return None
    return cluster if cluster.cluster_id == identity.cluster_id else None


async def _nodes_at(token: JoinToken, identity: NodeIdentity) -> tuple[str, ...]:
    """The node at the token's port, or beside the desk there, if ``dsdp up`` runs there: one answer is enough."""
    for host, port in places_in(token):
        for node_port in (port,) if split_way(host)[0] else (port, port - JOIN_OFFSET, port - PAGE_OFFSET):
            try:
                stream = await tls.connect(host, node_port, identity, timeout=KNOCK_SECONDS)
            except (ConnectError, OverflowError) as error:
                if node_port == port and isinstance(error, TimedOut):
                    break  # It has not joined at this address.
                continue
            await trio.aclose_forcefully(stream)
            return (address_text(host, node_port),)
    return ()
