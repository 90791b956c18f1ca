"""Identify the revision of a model's weights.

A machine with some layers of a split model knows only those layers' digests. To check that they run the same weights,
machines therefore compare the files that their layers came from.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from dsdpmodels.disk import home

from .converted import known_sha256, mark_of
from .gguf_reader import parts_of
from .hf_weights import weight_files
from .models_store import ModelFiles


def weights_id(files: ModelFiles) -> bytes | None:
    """Return a 32-byte id for the content of a model's weight files, or None if the model has no files.

    The id does not depend on the commit, or on how much has been downloaded. Hub files are identified by etag; other
    files are hashed once. Raises UnsupportedModel and OSError.
    """
    if files.path is None:
        return None
    # A partial download cannot be hashed, so its folder's metadata (mark) records the etag of each file.
    held = {files.path / file: entry["etag"] for file, entry in mark_of(files.path).get("held", {}).items()}
    paths = weight_files(files.path) if files.gguf is None else parts_of(files.gguf)
    found = sorted(held.get(path) or _etag(path) or known_sha256(path, home() / "models") for path in paths)
    return hashlib.sha256(" ".join(found).encode()).digest()


def _etag(path: Path) -> str:
    """Return the name of the cache blob that `path` links to, which for weights is their SHA-256; otherwise ""."""
    blob = path.readlink() if path.is_symlink() else Path()
    return blob.name.removeprefix("sha256-") if blob.parent.name == "blobs" else ""  # Ollama's have that prefix
