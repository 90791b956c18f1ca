"""Find embedding models in the model store."""

from __future__ import annotations

import sys
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from dsdpmodels import _model_info
from dsdpmodels._engine_selection import EXTRAS, WINDOWS_INSTALL_ADVICE, is_installed
from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.engines import LLAMA_CPP, TORCH
from dsdpmodels.files._embedding import is_embedding
from dsdpmodels.files._hub.cache import parse_name
from dsdpmodels.files._model_name import ModelName
from dsdpmodels.files._store import resolve, resolve_hub, served_name, weights_in
from dsdpsystem._install import install_command

from ._limits import Limits, limits_of

TORCH_BYTES = 600 << 20
LLAMA_CPP_BYTES = 300 << 20
"""Estimated memory of a worker process with its tokenizer."""


@dataclass(frozen=True)
class EmbeddingModel:
    """One version of a stored embedding model."""

    name: str
    path: Path
    """Its folder or GGUF file."""
    size: int
    """Bytes of the weights."""
    version: int
    """Changes when a file of weights or settings does."""
    limits: Limits = field(default_factory=Limits)
    refusal: str = ""
    """Why it is not supported; empty if it is."""

    @classmethod
    def at(cls, name: str, path: Path) -> EmbeddingModel | None:
        """Return the current version at `path`, or None if that is not a readable embedding model."""
        with suppress(OSError, ModelError, UnsupportedModel):
            if is_embedding(path) and (weights := weights_in(path)):
                files = {*(file.path for file in weights), *path.glob("*.json"), *path.glob("[0-9]*_*/*")}
                version = hash(frozenset((file, file.stat().st_mtime_ns, file.stat().st_size) for file in files))
                return cls(name, path, sum(file.size for file in weights), version, *_inspect(path, version))
        return None

    @property
    def memory_bytes(self) -> int:
        """The memory budget of its worker process at the full context length."""
        return worker_bytes(self.size, self.path.is_dir()) + self.limits.working_bytes

    def is_current(self) -> bool:
        """Return whether its files are still on disk and unchanged."""
        return self == self.at(self.name, self.path)

    def is_latest(self) -> bool:
        """Return whether it is current, and the store still resolves its name to these files."""
        with suppress(OSError, ModelError, UnsupportedModel):
            manifest = resolve(self.name)
            return manifest is not None and manifest.path == self.path and self.is_current()
        return False

    def check_engine(self) -> None:
        """Raise UnsupportedModel if no engine can run it, or ModelError with the command that installs its engine."""
        if self.refusal:
            raise UnsupportedModel(self.refusal)
        require_engine(self.name, self.path.is_dir())


def worker_bytes(size: int, is_folder: bool) -> int:
    """Return the memory of an idle worker process whose weights have `size` bytes. PyTorch widens 16-bit weights."""
    return TORCH_BYTES + 2 * size if is_folder else LLAMA_CPP_BYTES + size


def require_engine(name: str, is_folder: bool) -> None:
    """Raise ModelError with the command that installs the engine for a folder or a GGUF file, if that is missing."""
    engine = TORCH if is_folder else LLAMA_CPP
    if not is_installed(engine):
        windows = engine == LLAMA_CPP and sys.platform == "win32"
        advice = WINDOWS_INSTALL_ADVICE if windows else f"run {install_command(EXTRAS[engine][0])}"
        raise ModelError(f"{name} needs the engine {engine}, which is not installed: {advice}")


@lru_cache(maxsize=256)
def _inspect(path: Path, version: int) -> tuple[Limits, str]:
    try:
        return limits_of(path), ""
    except UnsupportedModel as error:
        return Limits(), str(error)


def stored_models() -> list[EmbeddingModel]:
    """Return the complete embedding models in the store."""
    models = (EmbeddingModel.at(served_name(each.name), each.path) for each in _model_info.stored() if each.ready)
    return list(filter(None, models))


def find_model(name: str, models: Collection[EmbeddingModel]) -> EmbeddingModel | None:
    """Return the one model that `name` means, or None. The name is untrusted, so it is never opened as a path."""
    parsed = ModelName.parse(name)
    found = [model for model in models if str(model.path) in (name, str(parsed))]
    if parsed.hub and not parsed.q4:
        with suppress(UnsupportedModel):
            path = resolve_hub(parsed.hub).path
            found = [model for model in models if model.path == path]
    if not found:
        known = parsed.select(model.name for model in models if not parse_name(model.name))
        found = [model for model in models if model.name == known]
    return found[0] if len({model.path.resolve() for model in found}) == 1 else None
