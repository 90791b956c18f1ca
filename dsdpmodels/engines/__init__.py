"""The interface of an inference engine, and the registry of engines (docs/reference/engine-plugins.md)."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from dsdpmodels.base import DraftBackend, ModelError, TargetBackend
from dsdpmodels.compute import LLAMA_CPP, OWN, TORCH, Compute, added_engines
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.parts import ComputesHead, ComputesPart

from ._request import LoadRequest

__all__ = ["LLAMA_CPP", "OWN", "TORCH", "Engine", "LoadRequest", "SplitsModels", "engine_for"]

_MODULES = {OWN: "._own", LLAMA_CPP: "._llamacpp", TORCH: "._torch"}


@runtime_checkable
class Engine(Protocol):
    """Creates backends from a model's files. Either a module with these functions or an object with these methods.

    The first two are also called before a download. They may read config.json or GGUF metadata, but no weights.
    """

    def refusal(self, files: ModelFiles) -> str:
        """Return an empty string if the model is supported, or else why not and what the user should do instead."""

    def state_bytes(self, files: ModelFiles) -> tuple[int, int]:
        """Return (bytes per position, bytes per session) of KV cache and recurrent state; 0 if none or unknown."""

    def load_target(self, request: LoadRequest) -> TargetBackend:
        """Load a target model. Raises UnsupportedModel, ModelError."""

    def load_draft(self, request: LoadRequest) -> DraftBackend:
        """Load a draft model. Raises UnsupportedModel, ModelError."""


@runtime_checkable
class SplitsModels(Protocol):
    """An engine that can run a model split across machines. See the functions of the same names in `loading`.

    The pipeline head runs the first layers, the embeddings and the output head. Each other stage runs a
    range of layers. `fitting` returns the end of the longest range from `first` that fits in memory.
    """

    def layers_of(self, files: ModelFiles) -> int: ...
    def fitting(self, files: ModelFiles, first: int, compute: Compute) -> int: ...
    def load_head(self, request: LoadRequest, layers: int) -> ComputesHead: ...
    def load_stage(self, request: LoadRequest, part: range) -> ComputesPart: ...


if TYPE_CHECKING:
    from . import _llamacpp, _no_files, _own, _torch

    _checked: tuple[list[Engine], list[SplitsModels]] = [_own, _llamacpp, _torch, _no_files], [_own, _torch, _no_files]


def engine_for(files: ModelFiles, name: str) -> Engine:
    """Return the engine with the `--engine` name `name`. Models without files always use their own engine.

    Raises ModelError if the package that provides the engine is broken.
    """
    if module := "._no_files" if files.kind in ("tm-1", "ngram", "server") else _MODULES.get(name):
        return import_module(module, __name__)
    entry = added_engines()[name]
    try:
        engine = entry.load()
    except Exception as error:  # another package's code
        raise ModelError(f"the engine {name} ({entry.value}) failed to load: {error!r}; reinstall it") from error
    if not isinstance(engine, Engine):
        raise ModelError(f"the engine {name} ({entry.value}) lacks a function of {__name__}.Engine")
    return engine
