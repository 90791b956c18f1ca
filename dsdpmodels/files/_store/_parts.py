"""Find the folders in the data directory that models are downloaded into piece by piece.

A model has at most one such folder. One field of its metadata names the model, and says how much is there.
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.disk import home
from dsdpmodels.files._companion_names import Companion
from dsdpmodels.files._gguf.conversion_cache import read_metadata
from dsdpmodels.files._hub.cache import Q4, as_requested, parse_name, pick_gguf
from dsdpmodels.files._names import name_key
from dsdpmodels.files.ollama_models import PREFIX

from ._manifest import Manifest, Origin

TEXT_OF = "text_of"
"""Only the tokenizer and the configuration, from a peer."""
PART_OF = "part_of"
"""Sparse weight files, from the hub or from peers."""
COPY_OF = "copy_of"
"""All files, from peers."""


def part_path(name: str) -> Path:
    """Return the folder for a model's served name. It may not exist."""
    return home() / "models" / f"part-{hashlib.sha256(os.fsencode(name)).hexdigest()[:16]}"


def companion_path(kind: Companion, name: str) -> Path:
    """Return the folder for a companion of a model's served name. It may not exist."""
    return part_path(name.removesuffix(Q4) + kind.suffix)


def find_part(name: str, field: str) -> Path | None:
    """Return the model's folder if its metadata has `field`, or else None."""
    hub = parse_name(name)
    name = str(hub or name)
    folder = part_path(name)
    if read_metadata(folder).get(field) == name:
        return folder
    files = {}
    for other in sorted(folder.parent.glob("part-*")):
        metadata = read_metadata(other)
        if field in metadata and name_key(str(metadata[field])) == name_key(name) and (hub or name.startswith(PREFIX)):
            return other
        # A GGUF folder is keyed by file name, but users may give only the quantization, or omit the file.
        repository, _, file = str(metadata.get(field)).partition(":")
        if file and hub and name_key(repository) == name_key(hub.repository):
            first = metadata.get("first", "")  # Unlike the name, this includes a subfolder.
            files[first if first.endswith(file) else file] = other
    if hub is not None:
        with suppress(UnsupportedModel):
            return files[pick_gguf(hub, files)]
    return None


def peer_copy(name: str) -> Manifest | None:
    """Return the manifest of a model that was downloaded whole from peers, or None."""
    if (folder := find_part(name, COPY_OF)) is None:
        return None
    metadata = read_metadata(folder)
    manifest = Manifest(as_requested(metadata[COPY_OF], name), Origin.PEERS, folder / metadata.get("first", ""))
    return manifest if manifest.is_ready() else None
