"""Which models this machine has on its disk, and what it has room for. Everything here blocks: call it in a thread."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from dsdpmodels import memory, shelf
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.compute import Compute
from dsdpmodels.files import hub_layers
from dsdpmodels.files.hub_cache import parse_name
from dsdpmodels.files.models_store import Q4, ModelFiles, judged, locate, locate_some, locate_text, quiet
from dsdpmodels.loading import fitting, layers_of, name_of
from dsdpmodels.obtaining import can_be_fetched
from dsdpmodels.own.portion import PROGRAM
from dsdpmodels.room import wanted
from reference_nodes.draft_models import is_here
from reference_nodes.healing import Room
from reference_nodes.runtime.offers import short
from reference_nodes.up.trial import memory_for

CANNOT = (ModelError, BackendError, OSError)
"""What finding, fetching and loading a model raise."""
SHARED = 0.75
"""Of the memory that several models may fill together: their KV caches grow into the rest."""


def served_name(model: str) -> str:
    """What verifiers call the model that ``--model`` names. Fetches its tokenizer. Raises one of :data:`CANNOT`."""
    files = locate_text(model)
    if files.kind in ("ngram", "draft", "server"):
        raise ModelError(f"{model} only drafts; name a target model, for example smollm2")
    return short(name_of(files))


def checked(model: str) -> str:
    """The same, for a model whose weights are here or can be fetched."""
    name = served_name(model)
    if not can_be_had(model):
        locate(model)
    return name


def lasting(model: str) -> str:
    """The same name from any working directory."""
    path = Path(model.removesuffix(Q4)).expanduser()
    return f"{path.absolute()}{Q4 if model.endswith(Q4) else ''}" if path.exists() else model


def can_be_had(model: str) -> bool:
    """Whether its weights are here, or can be fetched."""
    return can_be_fetched(model) or is_here(model)


def known_everywhere(name: str) -> bool:
    """Whether another machine's name for a model means the same here. It never means a path."""
    return can_be_fetched(name) or (name.startswith(("tm-1", "ollama:")) and not Path(name).exists())


def on_disk() -> dict[str, str]:
    """Targets that were fetched: by the name under which each is served, what `locate` takes."""
    found = [(_target_name(each.name, each.size), each.name) for each in shelf.stored() if not each.in_part]
    return {name: model for name, model in found if name is not None}


@lru_cache(maxsize=1024)
def _target_name(model: str, size: int) -> str | None:
    """``size`` is part of the key alone: a model that grows may have become complete."""
    with suppress(*CANNOT):
        return None if (files := locate(model)).kind == "draft" else short(name_of(files))
    return None


def capacity() -> int:
    """Bytes that this process could fill with models if it had none loaded."""
    return memory.free_bytes() + memory.taken_bytes() - PROGRAM


def bytes_of(files: ModelFiles, compute: Compute, share: float = 1.0) -> int:
    """Memory that this share of a model's layers takes. Raises one of :data:`CANNOT`."""
    model = wanted(files, files.name, compute=compute, share=share)
    return model.bytes() + model.mapped()


def room_for(model: str, compute: Compute) -> tuple[Room, int]:
    """What this machine could hold of a model, and how many layers that has; 1 where it does not matter here.

    Fetches configuration and headers, never weights. Raises one of :data:`CANNOT` where it cannot be computed here.
    """
    needed = bytes_of(locate(model), compute) if is_here(model) else memory_for(model, compute)
    if not needed or needed <= capacity():
        return Room(whole=True), 1
    try:
        files = _headers(model)
        layers = layers_of(files)
        return Room(False, fitting(files, 0, compute), fitting(files, 1, compute) - 1), layers
    except CANNOT:
        return Room(), 1


def _headers(model: str) -> ModelFiles:
    try:
        return locate_some(model)
    except CANNOT:
        hub = parse_name(model.removesuffix(Q4))
        if hub is None or judged(locate_text(model)).refusal:
            raise
        hub_layers.begin(hub, quiet)
        return locate_some(model)
