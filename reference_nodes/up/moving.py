"""From a cluster of one to another: a machine that began a cluster which nobody joined may go where it is invited.

Nothing is deleted: what made up the old cluster is kept beside the new.
"""

from __future__ import annotations

import secrets
import shutil
from pathlib import Path

from dsdproto.identity import JoinToken
from reference_nodes.joining.join import join
from reference_nodes.paths import AlreadyThere, cluster_dir, node_dir
from reference_nodes.process_file import process_of
from reference_nodes.trust import NodeIdentity, TrustError, load_cluster, load_identity
from reference_nodes.trust._home import ARCHIVE, archive, local_identities
from reference_nodes.trust.members import founded_alone

KEPT = ARCHIVE


def is_alone(home: Path, name: str, token: JoinToken) -> bool:
    """Whether the identity ``name`` belongs to a cluster that began here, that nobody joined, and that is not the
    token's.

    Raises AlreadyThere where a node of it runs.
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
                f"a node of this machine's own cluster runs (process {process}).", "End it first, with Ctrl-C."
            )
    return True


async def move(home: Path, name: str, token: JoinToken) -> tuple[NodeIdentity, Path]:
    """Join, then put the old cluster aside; where joining fails, nothing has changed. Also gives where it is kept.

    Raises what :func:`~reference_nodes.joining.join.join` raises.
    """
    draft = home / f".joining-{secrets.token_hex(6)}"
    try:
        await join(token, draft, name)
        old = load_cluster(cluster_dir(home)).cluster_id
        kept = archive(home, old.hex()[:8], [*_nodes_of(home, old), cluster_dir(home)])
        for directory in (draft / "nodes").iterdir():
            if not node_dir(home, directory.name).exists():
                directory.rename(node_dir(home, directory.name))
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return load_identity(home, name), kept


def _nodes_of(home: Path, cluster: bytes) -> list[Path]:
    """This machine's identities in a cluster."""
    return [identity.directory for identity in local_identities(home, cluster)]
