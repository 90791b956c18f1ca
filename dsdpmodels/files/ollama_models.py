"""Find the models that Ollama has pulled on this machine. Each name has a manifest that points to a GGUF file."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from dsdpmodels.base import ModelError, UnsupportedModel

from ._names import existing_spelling, without_latest
from .safetensors_files import read_json

PREFIX = "ollama:"
BLOB_PREFIX = "sha256-"
DEFAULT_FOLDERS = ("~/.ollama/models", "/usr/share/ollama/.ollama/models")
"""Ollama's default model folders: the user's, and that of the Linux system service."""
_DEFAULT_PLACE = ("registry.ollama.ai", "library")
"""The host and namespace that a name may omit."""
MEDIA_TYPE = "application/vnd.ollama.image."
WEIGHTS, ADAPTER, PROJECTOR = f"{MEDIA_TYPE}model", f"{MEDIA_TYPE}adapter", f"{MEDIA_TYPE}projector"


def folders() -> list[Path]:
    """Return Ollama's model folders. OLLAMA_MODELS overrides the defaults, as it does in Ollama."""
    places = [os.environ["OLLAMA_MODELS"]] if os.environ.get("OLLAMA_MODELS") else DEFAULT_FOLDERS
    return [Path(os.path.expanduser(place)) for place in places]  # does not fail for a user without a home


def installed(exclude: Iterable[str] = ()) -> dict[str, int]:
    """Return the bytes of each of Ollama's GGUF models, by its name in DSDP. Skips cloud models and damaged ones."""
    excluded = {without_latest(name).lower() for name in exclude}
    found = {}
    for folder in folders():
        with suppress(OSError):  # The system service's folder may be private.
            for manifest in sorted(folder.glob("manifests/*/*/*/*")):
                *place, model, tag = manifest.parts[-4:]
                omitted = 2 if tuple(place) == _DEFAULT_PLACE else int(place[0] == _DEFAULT_PLACE[0])
                name = without_latest("/".join([*place[omitted:], f"{model}:{tag}"]))
                with suppress(ModelError, UnsupportedModel, OSError, ValueError):
                    found[PREFIX + name] = ollama_file(name).stat().st_size
    return {name: size for name, size in found.items() if name.lower() not in excluded}


def ollama_file(name: str) -> Path:
    """Return the GGUF file for NAME[:TAG], as shown by `ollama list`. Raises ModelError and UnsupportedModel."""
    layers = ollama_layers(name)
    if any(kind == ADAPTER for kind, _ in layers):
        raise UnsupportedModel(f"Ollama's {name} has an adapter in addition to its weights, which is not supported")
    files = [path for kind, path in layers if kind == WEIGHTS]
    if len(files) != 1:
        raise ModelError(f"Ollama's {name} is not a single GGUF file")
    return files[0]


def ollama_layers(name: str) -> list[tuple[str, Path]]:
    """Return the media type and file of each layer of NAME[:TAG]. Raises ModelError and UnsupportedModel."""
    folder, manifest = _find_manifest(name)
    listed = read_json(manifest).get("layers", [])
    if not isinstance(listed, list) or not all(isinstance(layer, dict) for layer in listed):
        raise ModelError(f"{manifest} is damaged: run `ollama pull {name}`")
    return [(str(layer.get("mediaType")), _blob(folder, layer["digest"])) for layer in listed if "digest" in layer]


def _renderer(name: str) -> str:
    """Return the name of the Go code with which Ollama formats the model's prompts, or ""."""
    folder, manifest = _find_manifest(name)
    config = read_json(manifest).get("config")
    path = _blob(folder, config.get("digest")) if isinstance(config, dict) else None
    return str(read_json(path).get("renderer") or "") if path and path.is_file() else ""


def _blob(folder: Path, digest: object) -> Path:
    return folder / "blobs" / str(digest).replace(":", "-")


def _find_manifest(name: str) -> tuple[Path, Path]:
    """Return the model folder that has NAME[:TAG], and its manifest."""
    model, _, tag = name.partition(":")
    parts = model.split("/")
    if not all(parts) or ".." in parts or "/" in tag:
        raise ModelError(f"{name!r} is not a valid Ollama model name; see `ollama list`")
    place = [*_DEFAULT_PLACE[: max(0, 3 - len(parts))], *parts, tag or "latest"]
    for folder in folders():
        manifest = folder / "manifests"
        for part in place:
            manifest = existing_spelling(manifest / part)
        if manifest.is_file():
            return folder, manifest
    raise ModelError(f"Ollama has no {name} in {' or '.join(map(str, folders()))}: run `ollama pull {name}`")
