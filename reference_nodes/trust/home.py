"""List a machine's identities, and archive them when the machine leaves its cluster."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from dsdproto.errors import NodeError
from reference_nodes.paths import make_directory
from reference_nodes.trust.identity import NodeIdentity, load_identity, read_identity

ARCHIVE = "former"
"""Subdirectory of the DSDP home with one folder for each cluster that the machine has left."""


def identity_directories(home: Path) -> list[Path]:
    return sorted(path for path in home.glob("nodes/[!.]*") if path.is_dir())


def local_identities(home: Path, cluster_id: bytes | None = None) -> list[NodeIdentity]:
    """Return the readable identities, expired ones included, of one cluster or of all."""
    found = []
    for directory in identity_directories(home):
        with suppress(NodeError):
            found.append(read_identity(directory, check=False))
    return [identity for identity in found if cluster_id in (None, identity.cluster_id)]


def archive(home: Path, label: str, directories: Sequence[Path]) -> Path:
    """Move all of these directories of ``home`` into a new folder, or none; return the folder. Raises OSError."""
    folder = home / ARCHIVE / label
    while folder.exists():
        folder = folder.with_name(f"{label}-{secrets.token_hex(2)}")
    make_directory(folder / "nodes")
    with ExitStack() as rollback:
        for directory in directories:
            moved = directory.rename(folder / directory.relative_to(home))
            rollback.callback(moved.rename, directory)
        rollback.pop_all()
    return folder


def is_invalid(base: Path, name: str) -> bool:
    """Return whether an identity is intact, but has a certificate that must be renewed before it can be used."""
    try:
        identity = load_identity(base, name, check=False)
    except (NodeError, OSError):
        return False
    return not identity.valid and not identity.in_fleet
