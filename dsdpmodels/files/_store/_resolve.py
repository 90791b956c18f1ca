"""Map a model name to its manifest."""

from __future__ import annotations

from pathlib import Path

from dsdpmodels.disk import home
from dsdpmodels.files.converted import is_pulled
from dsdpmodels.files.hub_cache import Q4, HubName, cached_model, name_at, parse_name
from dsdpmodels.files.ollama_models import PREFIX, ollama_file

from ._manifest import Manifest, Origin, local_name
from ._records import PULLABLE, path_of


def resolve(name: str) -> Manifest | None:
    """Return the manifest for an alias, ollama:NAME, a path, a hub name or a served name, tried in this order.

    `name` has no :q4 suffix. Returns None if it is none of these. Nothing is written or converted.
    Raises ModelError or UnsupportedModel if the name is ambiguous, or if Ollama has no such model.
    """
    if source := PULLABLE.get(name):
        folder = home() / "models" / source.directory
        return Manifest(name, Origin.DATA_DIRECTORY, folder if is_pulled(folder, source.sha256) else None)
    if name.startswith(PREFIX):
        return Manifest(name, Origin.OLLAMA, ollama_file(name.removeprefix(PREFIX)))
    if (path := Path(name).expanduser()).exists():
        return Manifest(local_name(path), Origin.LOCAL, path)
    if hub := parse_name(name):
        return resolve_hub(hub)
    if registered := path_of(name):
        return Manifest(str(registered), Origin.LOCAL, registered)
    return None


def resolve_hub(name: HubName) -> Manifest:
    """Return a hub model's manifest, even if a path has its name. Raises UnsupportedModel if several files match."""
    path = cached_model(name)
    return Manifest(str(name_at(path) if path else name), Origin.HUB, path)


def absolute_name(model: str) -> str:
    """Return a name that is independent of the working directory: the path of a local model, or else `model`.

    Raises ModelError if several local models are served under that name.
    """
    whole = model.removesuffix(Q4)
    if whole.startswith(PREFIX) or (parse_name(whole) and not Path(whole).exists()):
        return model
    manifest = resolve(whole)
    return manifest.name + model.removeprefix(whole) if manifest else model
