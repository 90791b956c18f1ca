"""Which models programs are told of. Listing a model or looking at it does not load it."""

from __future__ import annotations

from dataclasses import dataclass

from dsdpmodels.files.models_store import meant
from reference_nodes.http.service import Service
from reference_nodes.text.catalogue import Target
from reference_nodes.text.errors import RequestError


@dataclass(frozen=True, slots=True)
class Listed:
    """One model that a request may name."""

    name: str
    target: Target | None
    """None: it is not loaded, and this node has not read its tokenizer"""
    loaded: bool


async def listed(service: Service) -> list[Listed]:
    """The cluster's model, since programs take the first; then the other served ones; then those that can be loaded."""
    found = {target.name: _of(service, target) for target in await service.catalogue.all()}
    if (upkeep := service.node.upkeep) is None:
        return list(found.values())
    first = upkeep.document()["model"]
    # The catalogue still knows the model with which this node began, which may be gone by now.
    found = {name: model for name, model in found.items() if model.loaded or name == first}
    for name in await service.catalogue.loadable():
        found.setdefault(name, Listed(name, None, False))
    return sorted(found.values(), key=lambda model: model.name != first)


async def look_at(service: Service, name: str | None) -> Listed:
    """The model that a request with this name would get. Raises :class:`RequestError`."""
    try:
        return _of(service, await service.catalogue.find(name, load=False))
    except RequestError:
        if name is None and service.node.upkeep is not None:
            name = service.node.upkeep.document()["model"]
        if name and (known := meant(name, await service.catalogue.loadable())):
            return Listed(known, None, False)
        raise


def _of(service: Service, target: Target) -> Listed:
    # Under `dsdp serve` a node may be linked to a leader alone, and not see the verifier.
    return Listed(target.name, target, target.offered or service.node.upkeep is None)
