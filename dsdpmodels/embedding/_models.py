"""Find embedding models in the model store."""

from __future__ import annotations

import sys
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dsdpmodels import shelf
from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.choice import EXTRAS, ON_WINDOWS, is_installed
from dsdpmodels.engines import LLAMA_CPP, TORCH
from dsdpmodels.files._embedding import is_embedding
from dsdpmodels.files._store import served_name, weights_in
from dsdpmodels.files.models_store import meant
from dsdpmodels.files.ollama_models import PREFIX
from dsdpsystem._install import install_command


@dataclass(frozen=True)
class EmbeddingModel:
    """One version of a stored embedding model."""

    name: str
    path: Path
    """Its folder or GGUF file."""
    size: int
    """Bytes of the weights."""
    modified_ns: int

    @classmethod
    def at(cls, name: str, path: Path) -> EmbeddingModel | None:
        """Return the current version at `path`, or None if that is not a readable embedding model."""
        with suppress(OSError, ModelError, UnsupportedModel):
            if is_embedding(path) and (stats := [file.path.stat() for file in weights_in(path)]):
                return cls(name, path, sum(each.st_size for each in stats), max(each.st_mtime_ns for each in stats))
        return None

    def is_current(self) -> bool:
        """Return whether the weights are still on disk and unchanged."""
        return self == self.at(self.name, self.path)

    def check_engine(self) -> None:
        """Raise ModelError with the install command if the model's engine is missing."""
        engine = TORCH if self.path.is_dir() else LLAMA_CPP
        if not is_installed(engine):
            windows = engine == LLAMA_CPP and sys.platform == "win32"
            advice = ON_WINDOWS if windows else f"run {install_command(EXTRAS[engine][0])}"
            raise ModelError(f"{self.name} needs the engine {engine}, which is not installed: {advice}")


def stored_models() -> list[EmbeddingModel]:
    """Return the complete embedding models in the store."""
    models = (EmbeddingModel.at(served_name(each.name), each.path) for each in shelf.stored() if each.ready)
    return list(filter(None, models))


def find_model(name: str, models: Collection[EmbeddingModel]) -> EmbeddingModel | None:
    """Return the one model that `name` means, or None. The name is untrusted, so it is only compared."""
    bare = name.removesuffix(":latest")
    for spelling in (bare, PREFIX + bare):
        found = [
            model
            for model in models
            if meant(spelling, [model.name.removesuffix(":latest")]) or spelling == str(model.path)
        ]
        if len({model.path for model in found}) == 1:
            return found[0]
    return None
