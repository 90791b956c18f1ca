"""The names of a model's companion files: its image encoder and its draft head."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from pathlib import Path

PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")
VISION_TENSOR = re.compile(r"(model\.)?(vision_(model|tower)|visual|connector|multi_modal_projector|embed_vision)\.")
GGUF_ARCHITECTURES = ("llama", "qwen35", "qwen35moe", "gemma3", "gemma4", "clip", "")
"""Other models' projectors are never used. The hub may report the projector's own architecture, or none."""
HEAD_FILE = re.compile(
    r"(^|/)(mtp|dspark|dflash|eagle3)-[^/]*$|(^|/)(mtp|dspark)/|gemma-4-[^/]*-it-(qat-[^/]*)?assistant[^/]*$",
    re.IGNORECASE,
)
"""Matches the names that publishers give only to draft heads."""
HEAD_WORD = re.compile(r"mtp|assistant|dflash|dspark|eagle3", re.IGNORECASE)
"""Suggests a draft head, but also occurs in the names of models."""
_GENERIC_WORD = re.compile(
    rf"(?<![a-z0-9])(mmproj|{HEAD_WORD.pattern}|model|gguf|b?fp?(16|32)|i?q\d\w*)(?![a-z0-9])|[^a-z0-9]"
)
_BITS = re.compile(r"(?<![a-z0-9])(?:i?q|b?fp?|mxfp)(\d\d?)", re.IGNORECASE)


def projectors_for(model: str, files: Iterable[str], *, same_repository: bool = True) -> list[str]:
    """Return the projectors (mmproj) among `files` that may belong to a GGUF file, best first."""
    found = _named_after(model, (file for file in files if "mmproj" in file.lower()), same_repository)
    return sorted(found, key=lambda file: (-len(_stem(file)), not re.search("(?<!b)f16", file.lower()), file))


def heads_for(model: str, files: Iterable[str], *, same_repository: bool = True) -> list[str]:
    """Return the draft heads among `files` that may belong to a GGUF file: MTP first, in the nearest quantization.

    Outside a repository, the result may include models, which the caller must exclude by content.
    """

    def rank(file: str) -> tuple[bool, int, int, str]:
        return not re.search("mtp|assistant", file.lower()), -len(_stem(file)), abs(_bits(file) - _bits(model)), file

    named = filter((HEAD_FILE if same_repository else HEAD_WORD).search, files)
    return sorted(_named_after(model, named, same_repository), key=rank)


@dataclass(frozen=True)
class Companion:
    """A kind of file that accompanies a model."""

    label: str
    suffix: str
    """Peers share it under its model's name with this suffix, so the model's manifest and digest do not change."""
    field: str
    """The metadata field that names the model in the companion's own folder."""
    file: str
    """Its GGUF file's name in that folder, and between peers."""
    ollama_layer: str
    tensors: re.Pattern[str]
    """Matches its tensors in safetensors files."""
    candidates: Callable[..., list[str]]


ENCODER = Companion(
    "image encoder", "#encoder", "encoder_of", "mmproj.gguf", "projector", VISION_TENSOR, projectors_for
)
HEAD = Companion("draft head", "#head", "head_of", "head.gguf", "draft", re.compile(""), heads_for)
COMPANIONS = (ENCODER, HEAD)


def without_companion(name: str) -> str:
    """Return the model that a name between peers belongs to."""
    return next((name.removesuffix(kind.suffix) for kind in COMPANIONS if name.endswith(kind.suffix)), name)


def encoder_files_of(model: str, files: Collection[str], gguf_architecture: str = "") -> list[str]:
    """Return a repository's additional files for image input. `model`: the first GGUF shard, or config.json."""
    if model.endswith(".gguf"):
        return projectors_for(model, files)[:1] if gguf_architecture in GGUF_ARCHITECTURES else []
    return [file for file in PROCESSOR_FILES if file in files]


def _named_after(model: str, files: Iterable[str], same_repository: bool) -> list[str]:
    """A companion that is named after another model counts only in a repository that has no other."""
    stems = {file: _stem(file) for file in files if file.endswith(".gguf") and file != model}
    unambiguous = same_repository and len(set(stems.values())) == 1
    return [file for file, stem in stems.items() if unambiguous or stem in _stem(model)]


def _bits(file: str) -> int:
    """Return the bits per weight that a file's name states, or else 8."""
    return int([8, *_BITS.findall(file)][-1])


def _stem(file: str) -> str:
    return _GENERIC_WORD.sub("", Path(file).name.lower())
