"""Which weights a machine has some layers of. It knows the digests of its own layers only, so machines that share a
model compare the files that their layers came from.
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
    """32 bytes that name the content of all files with a model's weights, however much of them is here, and whatever
    commit brought them. None: it has no files.

    The hub's files are known by its etags. Others are read, once. Raises UnsupportedModel and OSError.
    """
    if files.path is None:
        return None
    held = {files.path / file: entry["etag"] for file, entry in mark_of(files.path).get("held", {}).items()}
    paths = weight_files(files.path) if files.gguf is None else parts_of(files.gguf)
    found = sorted(held.get(path) or _etag(path) or known_sha256(path, home() / "models") for path in paths)
    return hashlib.sha256(" ".join(found).encode()).digest()


def _etag(path: Path) -> str:
    """Of a file in the hub's cache, which is a link to a blob of that name; else empty. For weights it is SHA-256."""
    blob = path.readlink() if path.is_symlink() else Path()
    return blob.name.removeprefix("sha256-") if blob.parent.name == "blobs" else ""  # Ollama's have that prefix
