"""Which models this machine has on its disk, and what it has room for. Everything here blocks: call it in a thread."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from pathlib import Path

from dsdpmodels import memory, shelf
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.choice import served_by
from dsdpmodels.compute import Compute
from dsdpmodels.files import hub_layers
from dsdpmodels.files._own_models import path_of
from dsdpmodels.files._revision import weights_id
from dsdpmodels.files.hub_cache import parse_name
from dsdpmodels.files.models_store import Q4, ModelFiles, judged, locate, locate_some, locate_text, quiet
from dsdpmodels.loading import fitting, layers_of, name_of
from dsdpmodels.obtaining import can_be_fetched
from dsdpmodels.own.portion import PROGRAM
from dsdpmodels.room import wanted
from reference_nodes.draft_models import is_here
from reference_nodes.healing import Room
from reference_nodes.runtime.offers import short
from reference_nodes.up._events import Source
from reference_nodes.up.trial import memory_for

CANNOT = (ModelError, BackendError, OSError)
"""What finding, fetching and loading a model raise."""
TEXT_FILES = ("config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja")


def source_at(location: str) -> Source:
    """Identify the model that ``--model`` names. Fetches its tokenizer. Raises one of :data:`CANNOT`."""
    files = locate_text(location)
    if files.kind in ("ngram", "draft", "server"):
        raise ModelError(f"{location} only drafts; name a target model, for example smollm2")
    available = can_be_had(location)
    return Source(
        lasting(location), short(name_of(files)), weights_at(lasting(location)) if available else "", available
    )


def identify(location: str, compute: Compute | None) -> Source:
    """As :func:`source_at`, and check that the weights can be had and, with ``compute``, that an engine runs them."""
    source = source_at(location)
    if not source.available:
        locate(location)
    if compute is not None and is_here(location):
        served_by(locate(location), compute)
    elif compute is not None:
        memory_for(location, compute)
    return source


def weights_at(location: str) -> str:
    """Return the digest in hex of the model at an absolute path (clause PL-5), and nothing for any other name."""
    if not Path(location).is_absolute() or (files := locate_some(location)).path is None:
        return ""
    paths = [files.path / name for name in TEXT_FILES if files.gguf is None and (files.path / name).is_file()]
    return sha256(
        (weights_id(files) or b"") + b"".join(sha256(path.read_bytes()).digest() for path in paths)
    ).hexdigest()


def lasting(model: str) -> str:
    """Return a name that means the same from any working directory: for the user's own files, their absolute path."""
    whole = model.removesuffix(Q4)
    typed = Path(whole).expanduser()
    path = typed if typed.exists() else None if known_everywhere(whole) else path_of(whole)
    return model if path is None else f"{path.absolute()}{model.removeprefix(whole)}"


def can_be_had(model: str) -> bool:
    """Whether its weights are here, or can be fetched."""
    return can_be_fetched(model) or is_here(model)


def known_everywhere(name: str) -> bool:
    """Whether another machine's name for a model means the same here. It never means a path."""
    return can_be_fetched(name) or (name.startswith(("tm-1", "ollama:")) and not Path(name).exists())


def on_disk() -> dict[str, str]:
    """Targets that were fetched: by the name under which each is served, what `locate` takes."""
    found: dict[str, set[str]] = {}
    for each in shelf.stored():
        for name, model in () if each.in_part else _target_names(each.name, each.size):
            found.setdefault(name, set()).add(model)
    # Two folders of one name hold different weights, and a request by that name would get either.
    return {name: models.pop() for name, models in found.items() if len(models) == 1}


@lru_cache(maxsize=1024)
def _target_names(model: str, size: int) -> tuple[tuple[str, str], ...]:
    """Return (served name, what `locate` takes) of a model, and of the four-bit form that loading can make of it.

    ``size`` is part of the key alone: a model that grows may have become complete.
    """
    with suppress(*CANNOT):
        if (files := locate(model)).kind == "draft":
            return ()
        # A GGUF file is usually quantised already. Its four-bit form is offered once it has been made.
        suffixes = ("", Q4) if files.kind == "llama" and not files.options and files.gguf is None else ("",)
        return tuple((short(name_of(files) + suffix), model + suffix) for suffix in suffixes)
    return ()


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
    if is_here(model):
        served_by(locate(model), compute)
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
