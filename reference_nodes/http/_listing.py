"""Which models programs are told of. Listing a model or looking at it does not load it."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from dsdpmodels import shelf
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.files.models_store import Q4, locate, meant
from dsdpmodels.files.served import served_name
from reference_nodes.draft_models.sizes import FOUR_BITS, size_of, size_of_files
from reference_nodes.errors import UsageError
from reference_nodes.http.service import Service
from reference_nodes.text._asking import cluster_model
from reference_nodes.text._lanes import Lane, in_lane
from reference_nodes.text.catalogue import UNKNOWN_CONTEXT, Target
from reference_nodes.text.errors import RequestError
from reference_nodes.text.vocabulary import Vocabulary


@dataclass(frozen=True, slots=True)
class Listed:
    """One model that a request may name."""

    name: str
    target: Target | None
    """None: it is not loaded, and this node has not read its tokenizer"""
    loaded: bool


def is_loaded(service: Service, target: Target) -> bool:
    """Under ``dsdp serve`` a node may be linked to a leader alone, and not see the verifier."""
    return target.offered or service.node.upkeep is None


async def listed(service: Service) -> list[Listed]:
    """The cluster's model, since programs take the first; then the other served ones; then those that can be loaded."""
    found = {each.name: Listed(each.name, each, is_loaded(service, each)) for each in await service.catalogue.all()}
    found |= {name: Listed(name, None, False) for name in await service.catalogue.loadable()}
    first = await cluster_model(service.node)
    if first and service.node.upkeep is not None and not service.node.upkeep.document().get("trouble"):
        found.setdefault(first, Listed(first, None, False))  # While it loads, it is neither served nor loadable.
    return sorted(found.values(), key=lambda model: model.name != first)


async def look_at(service: Service, name: str | None) -> Listed:
    """The model that a request with this name would get. Raises :class:`RequestError`."""
    name = await service.catalogue.served_name(name) or await cluster_model(service.node)
    try:
        target = await service.catalogue.find(name, load=False)
    except RequestError:
        if name and (known := meant(name, await service.catalogue.loadable())):
            return Listed(known, await in_lane(Lane.LONG, partial(_from_disk, known)), False)
        raise
    return Listed(target.name, target, is_loaded(service, target))


def _from_disk(name: str) -> Target | None:
    """With the tokenizer alone, where this machine has the model. The name may be a peer's, so it is never a path."""
    for model in shelf.stored():
        if served_as(model.name.removesuffix(Q4), [name.removesuffix(Q4)]):
            with suppress(ModelError, BackendError, UsageError, OSError):
                locate(model.name)  # Else the tokenizer would be fetched.
                return Target(name, Vocabulary(model.name), UNKNOWN_CONTEXT, False)
    return None


def served_as(stored: str, names: Iterable[str]) -> str | None:
    """Which of these a model of `dsdp models` is. A file or a folder is served under the end of its path."""
    return meant(served_name(stored), names)


def weight_bytes(models: Iterable[Listed]) -> list[int]:
    """Return the size of each model's weights, as its configuration tells it; 0: unknown. Reads files."""
    stored = {served_name(each.name): each.name for each in shelf.stored()}

    def bytes_of(model: Listed) -> int:
        if model.target is not None:
            size = size_of_files(model.target.vocabulary.files)
        else:
            size = size_of(source) if (source := stored.get(model.name.removesuffix(Q4))) else None
        return round(size.parameters * (FOUR_BITS if model.name.endswith(Q4) else size.bits) / 8) if size else 0

    return list(map(bytes_of, models))
