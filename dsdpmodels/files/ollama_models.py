"""Find the models that Ollama has pulled on this machine. Each name has a manifest that points to a GGUF file."""

from __future__ import annotations

import os
from pathlib import Path

from dsdpmodels.base import ModelError, UnsupportedModel

from ._names import existing_spelling
from .safetensors_files import read_json

PREFIX = "ollama:"
USUAL = ("~/.ollama/models", "/usr/share/ollama/.ollama/models")
"""Ollama's default model folders: the user's, and that of the Linux system service."""
WEIGHTS, ADAPTER = "application/vnd.ollama.image.model", "application/vnd.ollama.image.adapter"


def folders() -> list[Path]:
    """Return Ollama's model folders. OLLAMA_MODELS overrides the defaults, as it does in Ollama."""
    places = [os.environ["OLLAMA_MODELS"]] if os.environ.get("OLLAMA_MODELS") else USUAL
    return [Path(os.path.expanduser(place)) for place in places]  # does not fail for a user without a home


def ollama_file(name: str) -> Path:
    """Return the GGUF file for NAME[:TAG], as shown by `ollama list`. Raises ModelError and UnsupportedModel."""
    model, _, tag = name.partition(":")
    parts = model.split("/")
    if not all(parts) or ".." in parts or "/" in tag:
        raise ModelError(f"{name!r} is not a valid Ollama model name; see `ollama list`")
    place = [*["registry.ollama.ai", "library"][: max(0, 3 - len(parts))], *parts, tag or "latest"]
    for folder in folders():
        manifest = folder / "manifests"
        for part in place:
            manifest = existing_spelling(manifest / part)
        if not manifest.is_file():
            continue
        listed = read_json(manifest).get("layers", [])
        if not isinstance(listed, list) or not all(isinstance(layer, dict) for layer in listed):
            raise ModelError(f"{manifest} is damaged: run `ollama pull {name}`")
        if any(layer.get("mediaType") == ADAPTER for layer in listed):
            raise UnsupportedModel(f"Ollama's {name} has an adapter in addition to its weights, which is not supported")
        layers = [layer for layer in listed if layer.get("mediaType") == WEIGHTS]
        if len(layers) != 1 or "digest" not in layers[0]:
            raise ModelError(f"Ollama's {name} is not a single GGUF file")
        return folder / "blobs" / str(layers[0]["digest"]).replace(":", "-")
    raise ModelError(f"Ollama has no {name} in {' or '.join(map(str, folders()))}: run `ollama pull {name}`")
