"""What an engine is to this package, and the table of those that there are. docs/extend.md tells how to add one."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from dsdpmodels.base import DraftBackend, ModelError, TargetBackend
from dsdpmodels.compute import Compute, added_engines
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.parts import ComputesHead, ComputesPart

from ._request import LoadRequest

__all__ = ["LLAMA_CPP", "OWN", "TORCH", "Engine", "LoadRequest", "SplitsModels", "engine_for"]

OWN, LLAMA_CPP, TORCH = "own", "llama.cpp", "torch"
_MODULES = {OWN: "._own", LLAMA_CPP: "._llamacpp", TORCH: "._torch"}


@runtime_checkable
class Engine(Protocol):
    """Makes backends of a model's files: a module with these functions, or an object with these methods.

    The first two are asked before a download too. They read config.json or the keys of the GGUF file, and no weights.
    """

    def refusal(self, files: ModelFiles) -> str:
        """Empty where it serves the model; else a sentence that says why not, and what to type instead."""

    def state_bytes(self, files: ModelFiles) -> tuple[int, int]:
        """(bytes for each position, bytes for each session) of KV cache and recurrent state; 0: none, or not known."""

    def load_target(self, request: LoadRequest) -> TargetBackend:
        """Raises UnsupportedModel, ModelError."""

    def load_draft(self, request: LoadRequest) -> DraftBackend:
        """Raises UnsupportedModel, ModelError."""


@runtime_checkable
class SplitsModels(Protocol):
    """An engine that computes pipeline stages: see the functions of these names in `loading`."""

    def layers_of(self, files: ModelFiles) -> int: ...
    def fitting(self, files: ModelFiles, first: int, compute: Compute) -> int: ...
    def load_head(self, request: LoadRequest, layers: int) -> ComputesHead: ...
    def load_stage(self, request: LoadRequest, part: range) -> ComputesPart: ...


if TYPE_CHECKING:
    from . import _llamacpp, _no_files, _own, _torch

    _checked: tuple[list[Engine], list[SplitsModels]] = [_own, _llamacpp, _torch, _no_files], [_own, _torch, _no_files]


def engine_for(files: ModelFiles, name: str) -> Engine:
    """The engine that `--engine` calls `name`, unless the model has no files.

    Raises ModelError where the package that adds it is broken.
    """
    if module := "._no_files" if files.kind in ("tm-1", "ngram", "server") else _MODULES.get(name):
        return import_module(module, __name__)
    entry = added_engines()[name]
    try:
        engine = entry.load()
    except Exception as error:  # another package's code
        raise ModelError(f"the engine {name} ({entry.value}) does not start: {error!r}; reinstall it") from error
    if not isinstance(engine, Engine):
        raise ModelError(f"the engine {name} ({entry.value}) lacks a function of {__name__}.Engine")
    return engine
