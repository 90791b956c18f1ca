"""Recognize embedding models: sentence-transformers folders, and GGUF files with a pooling type."""

from __future__ import annotations

import re
import struct
from collections.abc import Collection
from functools import lru_cache
from pathlib import Path

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.disk import from_json
from dsdpsystem._files import changed

from ._gguf.reader import read_gguf

MODULES = "modules.json"
ADAPTER = "adapter_config.json"
MODULE_FILE = re.compile(
    r"((sentence_[\w-]+|adapter)_config|config_sentence_transformers)\.json|\d+_\w+/(config\.json|model\.safetensors)"
)
GGUF_POOLINGS = (1, 2, 3)
"""Mean, first token and last token. Rerankers have type 4."""


class EmbeddingOnly(UnsupportedModel):
    """The embedding model named by the argument was given where a text generation model is needed."""

    def __str__(self) -> str:
        return f"{self.args[0]} is an embedding model, for /v1/embeddings and /api/embed. Use a text generation model"


def module_files(files: Collection[str]) -> list[str]:
    """Return the sentence-transformers files among a model's `files`. The list of modules comes last."""
    return [*sorted(filter(MODULE_FILE.fullmatch, files)), MODULES] if MODULES in files else []


def modules_of(folder: Path) -> list[tuple[str, str, Path]]:
    """Return the package, class and folder of each sentence-transformers module, or [] without a valid list."""
    try:
        modules = from_json((folder / MODULES).read_bytes())
        if all(re.fullmatch(r"\w*", each["path"]) for each in modules):
            types = [each["type"].split(".") for each in modules]
            return [(parts[0], parts[-1], folder / each["path"]) for parts, each in zip(types, modules)]
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        pass
    return []


def is_embedding(model: Path) -> bool:
    """Return whether a folder or GGUF file is an embedding model. An unreadable one is not."""
    if model.is_dir():
        return any(kind == "Pooling" for _, kind, _ in modules_of(model))
    try:
        return _is_embedding_file(model, changed(model))
    except (OSError, ValueError, struct.error, RecursionError, OverflowError):
        return False


@lru_cache(maxsize=1024)
def _is_embedding_file(path: Path, version: int) -> bool:
    """Cached by `version`, because reading a header parses the whole vocabulary."""
    metadata = read_gguf(path)[0]
    return metadata.get(f"{metadata.get('general.architecture')}.pooling_type") in GGUF_POOLINGS
