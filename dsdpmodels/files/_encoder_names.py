"""The names of an image encoder's files: processor settings in a folder, or a projector (mmproj) for a GGUF model."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from pathlib import Path

PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")
PROJECTOR = "mmproj.gguf"
"""A projector's name in the data directory, and between peers."""
ENCODER_SUFFIX = "#encoder"
"""Peers share an encoder under its model's name with this suffix, so the model's manifest and digest do not change."""
VISION_TENSOR = re.compile(r"(model\.)?(vision_(model|tower)|visual|connector|multi_modal_projector|embed_vision)\.")
GGUF_ARCHITECTURES = ("llama", "qwen35", "qwen35moe", "gemma3", "gemma4", "clip", "")
"""Other models' projectors are never used. The hub may report the projector's own architecture, or none."""
_GENERIC_WORD = re.compile(r"(?<![a-z0-9])(mmproj|model|gguf|b?fp?(16|32)|i?q\d\w*)(?![a-z0-9])|[^a-z0-9]")


def projectors_for(model: str, files: Iterable[str], *, same_repository: bool = True) -> list[str]:
    """Return the projectors among `files` that may belong to a GGUF file, best first.

    One that is named after another model counts only in a repository that has no other.
    """
    stems = {file: _stem(file) for file in files if file.endswith(".gguf") and "mmproj" in file.lower()}
    unambiguous = same_repository and len(set(stems.values())) == 1
    found = [file for file, stem in stems.items() if unambiguous or stem in _stem(model)]
    return sorted(found, key=lambda file: (-len(stems[file]), not re.search("(?<!b)f16", file.lower()), file))


def encoder_files_of(model: str, files: Collection[str], gguf_architecture: str = "") -> list[str]:
    """Return a repository's additional files for image input. `model`: the first GGUF shard, or config.json."""
    if model.endswith(".gguf"):
        return projectors_for(model, files)[:1] if gguf_architecture in GGUF_ARCHITECTURES else []
    return [file for file in PROCESSOR_FILES if file in files]


def _stem(file: str) -> str:
    return _GENERIC_WORD.sub("", Path(file).name.lower())
