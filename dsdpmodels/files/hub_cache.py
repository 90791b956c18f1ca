"""Parse Hugging Face model names and look them up in the hub's local cache, which other programs share.

huggingface_hub documents the layout: models--ORG--NAME/refs/main names a commit, snapshots/COMMIT holds the files.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.disk import replace_file

from .gguf_reader import parts_of
from .hf_weights import weight_files
from .safetensors_files import read_json

_NAME = re.compile(r"([\w.-]+/[\w.-]+)(?::([^:]+))?")
SHORT = {
    "smollm2-360m": "HuggingFaceTB/SmolLM2-360M-Instruct",
    "smollm2-1.7b": "HuggingFaceTB/SmolLM2-1.7B-Instruct",
}
"""Aliases for hub models, for user input. Nodes exchange only the full names."""
USUAL = "Q4_K_M"
"""The default quantization, used if the repository has it."""
Q4 = ":q4"  # model name suffix that selects the four-bit copy
BRANCH = "main"
_COMPANION = re.compile(r"mmproj|imatrix|(^|/)(mtp|dspark|dflash|eagle3)-[^/]*$|(^|/)(mtp|dspark)/", re.IGNORECASE)
"""Matches files that accompany a model: vision projectors, draft heads and importance matrices."""


@dataclass(frozen=True)
class HubName:
    """A hub model name, ORG/NAME[:FILE]. `file` selects a .gguf file by name or by quantization, such as Q8_0."""

    repository: str
    file: str = ""

    def __str__(self) -> str:
        return self.repository + (f":{self.file}" if self.file else "")


def parse_name(text: str) -> HubName | None:
    """Parse ORG/NAME[:FILE] or an alias in `SHORT`. Return None if `text` is neither."""
    base, colon, file = text.partition(":")
    found = _NAME.fullmatch(SHORT.get(base.lower(), base) + colon + file)
    if found is None or found[1].endswith((".gguf", ".safetensors")):
        return None  # the latter is a mistyped path
    return HubName(found[1], found[2] or "")


def cache_folder(name: HubName) -> Path:
    """Return the repository's folder in the cache, which may not exist."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE) / f"models--{name.repository.replace('/', '--')}"


def snapshot(name: HubName) -> Path | None:
    """Return the folder of the most recently downloaded revision, or None."""
    folder = cache_folder(name)
    try:
        commit = (folder / "refs" / BRANCH).read_text("utf-8").strip()
    except OSError:
        return None
    found = folder / "snapshots" / commit
    return found if found.is_dir() else None


def point_to(name: HubName, commit: str) -> None:
    """Make `commit` the revision that `snapshot` returns. Call this once its files are downloaded."""
    place = cache_folder(name) / "refs" / BRANCH
    if commit != BRANCH and (not place.is_file() or place.read_text("utf-8").strip() != commit):
        place.parent.mkdir(parents=True, exist_ok=True)
        replace_file(place, commit.encode(), 0o644)


def cached_model(name: HubName) -> Path | None:
    """Return the cached model, as a directory with config.json or a .gguf file, or None if it is not cached.

    Raises UnsupportedModel if several files match.
    """
    folder = snapshot(name)
    if folder is None:
        return None
    files = model_files(path.relative_to(folder).as_posix() for path in folder.rglob("*.gguf"))
    if not name.file and (folder / "config.json").is_file() and (any(folder.glob("*.safetensors")) or not files):
        return folder
    return folder / pick_gguf(name, files) if files and fitting(name.file, files) else None


def is_whole(name: HubName) -> bool:
    """Return whether the cache has the model's tokenizer and all its weights."""
    try:
        found = cached_model(name)
        if found is not None and found.is_dir():
            return (found / "tokenizer.json").is_file() and bool(weight_files(found))
    except UnsupportedModel:
        return False
    return found is not None and all(part.is_file() for part in parts_of(found))


def model_files(files: Iterable[str]) -> list[str]:
    """Return the .gguf files among `files` that may be a model, sorted by name."""
    found = sorted(file for file in files if file.endswith(".gguf"))
    return [file for file in found if not _COMPANION.search(file)]


def pick_gguf(name: HubName, files: Iterable[str]) -> str:
    """Return the .gguf file (or first shard) that `name` selects. Raises UnsupportedModel unless just one matches."""
    whole = model_files(files)
    found = fitting(name.file, whole)
    if not name.file and len(found) > 1:
        found = fitting(USUAL, whole) or found
    found = sorted({parts_of(Path(file))[0].as_posix() for file in found})
    if len(found) != 1:
        what = "several files match" if found else "no file matches"
        raise UnsupportedModel(f"{name}: {what}; use {name.repository}:FILE with one of {', '.join(whole) or 'none'}")
    return found[0]


def fitting(wanted: str, files: Iterable[str]) -> list[str]:
    """Return the files named `wanted` or ending in that quantization, or all files if `wanted` is empty."""
    found = list(files)
    if not wanted or wanted in found:
        return [wanted] if wanted else found
    ending = re.compile(rf"(^|[-._/]){re.escape(wanted)}(-\d{{5}}-of-\d{{5}})?\.gguf$", re.IGNORECASE)
    return [file for file in found if ending.search(file) or PurePosixPath(file).name == wanted]


def _is_generative(config: Path) -> bool:
    """Return whether `config` describes a generative model. The cache also holds others, such as embedding models."""
    kinds = read_json(config).get("architectures") if config.is_file() else None
    return any("CausalLM" in str(kind) or "Generation" in str(kind) for kind in kinds or ())


def cached_names() -> list[HubName]:
    """Return the cached text generation models, sorted by name. Each .gguf file is listed separately."""
    from huggingface_hub import constants

    names = []
    for folder in sorted(Path(constants.HF_HUB_CACHE).glob("models--*--*")):
        name = HubName("/".join(folder.name.split("--")[1:3]))
        files = snapshot(name)
        if files is None or cache_folder(name) != folder:
            continue
        if (files / "tokenizer.json").is_file() and _is_generative(files / "config.json"):
            names.append(name)
        ggufs = model_files(path.relative_to(files).as_posix() for path in files.rglob("*.gguf"))
        names += [HubName(name.repository, file) for file in ggufs if Path(file) == parts_of(Path(file))[0]]
    return names
