"""The model list for the HTTP APIs. Listing or inspecting a model does not load it.

``dsdp up`` loads models on demand, so its list includes those on disk. Under ``dsdp serve``, the models are fixed.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

import trio

from dsdpmodels import _model_info
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.embedding import EmbeddingModel, stored_models
from dsdpmodels.files._model_name import ModelName
from dsdpmodels.files._store import served_name
from dsdpmodels.files.models_store import Q4, locate
from dsdpmodels.files.models_store import meant as match_model_name
from reference_nodes.cluster.model_settings import source_of
from reference_nodes.draft_models.sizes import FOUR_BITS, size_of, size_of_files
from reference_nodes.errors import UsageError
from reference_nodes.http.base.service import Service
from reference_nodes.request_error import RequestError
from reference_nodes.text.models.catalogue import UNKNOWN_CONTEXT, Target
from reference_nodes.text.models.on_demand import cluster_model, lacks_tokenizer
from reference_nodes.text.models.resolver import Load
from reference_nodes.text.thread_pools import Pool, run_in_pool
from reference_nodes.text.vocabulary import Vocabulary


@dataclass(frozen=True, slots=True)
class ListedModel:
    """One model that a request may name."""

    name: str
    target: Target | None
    """Its tokenizer and context length. None if it is not loaded and this node has not read its tokenizer."""
    loaded: bool
    embedding: EmbeddingModel | None = None
    is_peer_embedding: bool = False
    """Whether it is an embedding model that only other machines have."""

    @property
    def is_embedding(self) -> bool:
        return self.embedding is not None or self.is_peer_embedding

    @property
    def max_context(self) -> int:
        """The context length in tokens, or 0 if it is not known before loading."""
        if self.embedding:
            return self.embedding.limits.max_tokens
        return self.target.max_context if self.target and self.loaded else 0


def is_loaded(service: Service, target: Target) -> bool:
    """Return whether a target is loaded. Always true under ``dsdp serve``, where a node may see only the leader."""
    return target.offered or service.node.upkeep is None  # Only `dsdp up` runs a controller.


async def list_targets(service: Service) -> list[ListedModel]:
    """Return the default model first (clients pick the first), then other served models, then loadable ones."""
    found = {
        each.name: ListedModel(each.name, each, is_loaded(service, each)) for each in await service.catalogue.all()
    }
    found |= {name: ListedModel(name, None, False) for name in await service.catalogue.loadable()}
    first = await cluster_model(service.node)
    is_healthy = service.node.upkeep is not None and not service.node.upkeep.document().get("trouble")
    if first and is_healthy and first not in service.catalogue.offers():
        found.setdefault(first, ListedModel(first, None, False))  # While it loads, it is neither served nor loadable.
    return sorted(found.values(), key=lambda model: model.name != first)


async def all_models(service: Service) -> list[ListedModel]:
    """Return :func:`list_targets`, then the embedding models. ``dsdp serve`` lists only loaded ones."""
    loaded = service.embeddings.loaded()
    stored = [] if service.node.upkeep is None else await trio.to_thread.run_sync(stored_models)
    stored = [each for each in stored if not each.refusal]
    embedding = {each.name: ListedModel(each.name, None, each in loaded, each) for each in (*stored, *loaded)}
    for name in sorted(service.peer_embeddings.models()):
        embedding.setdefault(name, ListedModel(name, None, False, is_peer_embedding=True))
    for alias, each in service.node.reports.named_settings.items():
        if source := ModelName.parse(each.source or "").select(embedding):
            embedding[alias] = replace(embedding[source], name=alias, loaded=False)
    return [*await list_targets(service), *embedding.values()]


async def describe_model(service: Service, name: str | None) -> ListedModel:
    """Return the model that a request with this name would get. Raises :class:`RequestError`."""
    try:
        target = await service.catalogue.find(name, load=False)
    except RequestError:
        decision = await service.catalogue.resolve(name)
        if isinstance(decision, Load) and not lacks_tokenizer(service.node, decision.names[0]):
            stored = await run_in_pool(Pool.LONG, partial(_from_disk, decision.names[0]))
            stored = stored and await service.catalogue.with_settings(stored, decision.names)
            return ListedModel(decision.names[-1], stored, False)
        source = name and (source_of(ModelName.parse(name), service.node.reports.named_settings) or name)
        if source and (model := await service.embeddings.find(source)):
            return ListedModel(model.name, None, model in service.embeddings.loaded(), model)
        if source and (remote := service.peer_embeddings.find(source)):
            return ListedModel(remote, None, False, is_peer_embedding=True)
        raise
    return ListedModel(target.name, target, is_loaded(service, target))


def _from_disk(name: str) -> Target | None:
    """Return a tokenizer-only target if the model is on disk. The name may come from a peer, so it is never a path."""
    for model in _model_info.stored():
        if served_as(model.name.removesuffix(Q4), [name.removesuffix(Q4)]):
            with suppress(ModelError, BackendError, UsageError, OSError):
                locate(model.name)  # Otherwise the tokenizer would be downloaded.
                return Target(name, Vocabulary(model.name), UNKNOWN_CONTEXT, False)
    return None


def served_as(stored: str, names: Iterable[str]) -> str | None:
    """Return the entry of ``names`` that a stored model matches. A file or folder is served under its base name."""
    return match_model_name(served_name(stored), names)


def weight_bytes(models: Iterable[ListedModel]) -> list[int]:
    """Return each model's weight size in bytes according to its configuration, or 0 if unknown. Reads files."""
    stored = {served_name(each.name): each.name for each in _model_info.stored()}

    def bytes_of(model: ListedModel) -> int:
        if model.embedding is not None:
            return model.embedding.size
        if model.target is not None:
            size = size_of_files(model.target.vocabulary.files)
        else:
            size = size_of(source) if (source := stored.get(model.name.removesuffix(Q4))) else None
        return round(size.parameters * (FOUR_BITS if model.name.endswith(Q4) else size.bits) / 8) if size else 0

    return list(map(bytes_of, models))
