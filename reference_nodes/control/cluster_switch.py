"""Move a machine from a cluster that it created, and that nobody joined, to the cluster of a join token.

Nothing is deleted: the old cluster's files are archived.
"""

from __future__ import annotations

import secrets
import shutil
from pathlib import Path

from dsdproto.identity import JoinToken
from reference_nodes.joining.join import join
from reference_nodes.local.pid_file import process_of
from reference_nodes.paths import AlreadyThere, cluster_dir, node_dir
from reference_nodes.trust import NodeIdentity, TrustError, load_cluster, load_identity
from reference_nodes.trust.home import ARCHIVE, archive, local_identities
from reference_nodes.trust.members import founded_alone

KEPT = ARCHIVE
"""The subdirectory of the DSDP home in which the old cluster's files are archived."""


def has_unused_cluster(home: Path, name: str, token: JoinToken) -> bool:
    """Return whether the identity ``name`` is in a cluster created here that nobody joined, other than the token's.

    Raises AlreadyThere if a node of that cluster is running.
    """
    try:
        known, cluster = load_identity(home, name, check=False), load_cluster(cluster_dir(home))
    except TrustError:
        return False
    if known.cluster_id != cluster.cluster_id or cluster.cluster_id == token.cluster or not founded_alone(cluster):
        return False
    for directory in _nodes_of(home, cluster.cluster_id):
        if (process := process_of(directory)) is not None:
            raise AlreadyThere(
                f"a node of this machine's own cluster is running (process {process}).", "Stop it first, with Ctrl-C."
            )
    return True


async def move(home: Path, name: str, token: JoinToken) -> tuple[NodeIdentity, Path]:
    """Join, then archive the old cluster. Return the identity and the archive's path. A failed join changes nothing.

    Raises what :func:`~reference_nodes.joining.join.join` raises.
    """
    staging = home / f".joining-{secrets.token_hex(6)}"
    try:
        await join(token, staging, name)
        old = load_cluster(cluster_dir(home)).cluster_id
        archived = archive(home, old.hex()[:8], [*_nodes_of(home, old), cluster_dir(home)])
        for directory in (staging / "nodes").iterdir():
            if not node_dir(home, directory.name).exists():
                directory.rename(node_dir(home, directory.name))
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    return load_identity(home, name), archived


def _nodes_of(home: Path, cluster: bytes) -> list[Path]:
    """Return the directories of this machine's identities in a cluster."""
    return [identity.directory for identity in local_identities(home, cluster)]
