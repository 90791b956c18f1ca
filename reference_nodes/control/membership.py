"""Obtain a machine's cluster membership: create a cluster, join one with a token, or load a stored identity."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import trio

from dsdproto.identity import JoinToken
from reference_nodes.addresses import address_text, split_prefix
from reference_nodes.control.cluster_switch import has_unused_cluster, move
from reference_nodes.joining.join import JoinError, join, places_in
from reference_nodes.network import tls
from reference_nodes.network.connect_errors import ConnectError, TimedOut
from reference_nodes.network.happy_eyeballs import first_success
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

JOIN_OFFSET, PAGE_OFFSET = 1, 2
"""Offsets from the node's port of the two join services: for the printed token, and for tokens from the web UI."""
PROBE_TIMEOUT_S = 3.0


@dataclass(frozen=True, slots=True)
class Membership:
    """This machine's membership in the cluster."""

    identity: NodeIdentity
    cluster: Cluster | None
    """the certificate authority; None except on the machine that holds it"""
    how: str
    """``founded``, ``joined`` or ``known``"""
    peers: tuple[str, ...] = ()
    """HOST:PORT of nodes that were reached just now"""
    notes: tuple[str, ...] = ()
    """messages to show to the user"""


async def enter(home: Path, name: str, token: str | None) -> Membership:
    """Create a cluster, join one, or resume this machine's stored identity.

    Given a token, the machine leaves a cluster that it created if nobody has joined that one. A token for the machine's
    current cluster renews its certificate; it is not an error if such a token is no longer valid.

    Raises what :func:`~reference_nodes.joining.join.join` and :func:`~reference_nodes.trust.load_identity` raise.
    """
    if token is not None:
        return await _join_with_token(home, name, JoinToken.parse(token))
    if node_dir(home, name).exists():
        identity = load_identity(home, name)
        return Membership(identity, _authority(home, identity), "known")
    if cluster_dir(home).exists():
        cluster = load_cluster(cluster_dir(home))
        return Membership(create_identity(cluster, home, name), cluster, "known")
    cluster, identity = begin(home, "dsdp", name)
    if name != CLIENT_NAME and not node_dir(home, CLIENT_NAME).exists():
        create_identity(cluster, home, CLIENT_NAME)
    return Membership(identity, cluster, "founded")


async def _join_with_token(home: Path, name: str, token: JoinToken) -> Membership:
    notes: tuple[str, ...] = ()
    if has_unused_cluster(home, name, token):
        identity, archived = await move(home, name, token)
        notes = (f"left the cluster created on this machine, which nobody had joined; it is archived in {archived}",)
    else:
        try:
            identity = await join(token, home, name)
        except JoinError as error:
            if not _belongs(home, name, token):
                raise
            note = f"note: {error.text} This machine is in that cluster already, and continues without a token."
            identity = load_identity(home, name)
            return Membership(identity, _authority(home, identity), "known", notes=(note,))
    return Membership(identity, _authority(home, identity), "joined", await _nodes_at(token, identity), notes)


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
    """Return the first reachable node address at the token's ports, or at the join port offsets below them."""

    async def probe(place: tuple[str, int]) -> str:
        host, port = place
        for node_port in (port,) if split_prefix(host)[0] else (port, port - JOIN_OFFSET, port - PAGE_OFFSET):
            try:
                stream = await tls.connect(host, node_port, identity, timeout=PROBE_TIMEOUT_S)
            except (ConnectError, OverflowError) as error:
                if node_port == port and isinstance(error, TimedOut):
                    break  # The join cannot have used this address.
                continue
            await trio.aclose_forcefully(stream)
            return address_text(host, node_port)
        raise ConnectError(f"no node of this cluster is at {host}.")

    winner = await first_success(places_in(token), probe)
    return () if winner is None else (winner[1],)
