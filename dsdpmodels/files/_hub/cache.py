"""Parse Hugging Face model names and look them up in the hub's local cache, which other programs share.

huggingface_hub documents the layout: models--ORG--NAME/refs/main names a commit, snapshots/COMMIT holds the files.
A repository may hold several models, one folder and any number of GGUF files, each downloaded at a different commit.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.disk import replace_file
from dsdpmodels.files._companion_names import HEAD_FILE
from dsdpmodels.files._digest_cache import read_record
from dsdpmodels.files._gguf.reader import parts_of
from dsdpmodels.files._names import existing_spelling
from dsdpmodels.files.hf_weights import weight_files
from dsdpmodels.files.safetensors_files import tensor_places
from dsdpsystem._files import changed

_NAME = re.compile(r"([\w.-]+/[\w.-]+)(?::([^:]+))?")
ALIASES = {
    "smollm2-360m": "HuggingFaceTB/SmolLM2-360M-Instruct",
    "smollm2-1.7b": "HuggingFaceTB/SmolLM2-1.7B-Instruct",
}
"""Aliases for hub models, for user input. Nodes exchange only the full names."""
DEFAULT_QUANTIZATION = "Q4_K_M"
"""The default quantization, used if the repository has it."""
Q4 = ":q4"  # model name suffix that selects the four-bit copy
BRANCH = "main"
BLOB_NOTES = ".dsdp"
"""Subfolder of a repository with a JSON note per blob that dsdp downloads: its `file` name and its full `size`."""
DOWNLOADED = ".dsdp-downloads"
"""Subfolder of a repository with an empty file COMMIT/FILE for each file of a snapshot that dsdp downloads."""
_COMPANION = re.compile(f"mmproj|imatrix|{HEAD_FILE.pattern}", re.IGNORECASE)
"""Matches files that accompany a model: vision projectors, draft heads and importance matrices."""


@dataclass(frozen=True)
class HubName:
    """A hub model name, ORG/NAME[:FILE]. `file` selects a .gguf file by name or by quantization, such as Q8_0."""

    repository: str
    file: str = ""

    def __str__(self) -> str:
        return self.repository + (f":{self.file}" if self.file else "")


def parse_name(text: str) -> HubName | None:
    """Parse ORG/NAME[:FILE] or an alias in `ALIASES`. Return None if `text` is neither."""
    base, colon, file = text.partition(":")
    found = _NAME.fullmatch(ALIASES.get(base.lower(), base) + colon + file)
    if found is None or found[1].endswith((".gguf", ".safetensors")):
        return None  # the latter is a mistyped path
    return HubName(found[1], found[2] or "")


def as_requested(stored: str, requested: str) -> str:
    """Return a stored model's full name in the requested spelling, so that all machines of a cluster announce that."""
    hub = parse_name(requested)
    return str(HubName(hub.repository, stored.partition(":")[2])) if hub else requested


def cache_folder(name: HubName) -> Path:
    """Return the repository's folder in the cache, in the letter case of its first download. It may not exist."""
    from huggingface_hub import constants

    folder = Path(constants.HF_HUB_CACHE) / f"models--{name.repository.replace('/', '--')}"
    return existing_spelling(folder)


def snapshot(name: HubName) -> Path | None:
    """Return the folder of the most recently downloaded revision, or None."""
    folder = cache_folder(name)
    try:
        commit = (folder / "refs" / BRANCH).read_text("utf-8").strip()
    except (OSError, ValueError):
        return None
    found = folder / "snapshots" / commit
    return found if commit and found.is_dir() else None


def point_to(name: HubName, commit: str) -> None:
    """Make `commit` the revision that `snapshot` returns. Call this once its files are downloaded."""
    ref = cache_folder(name) / "refs" / BRANCH
    if commit != BRANCH and (not ref.is_file() or ref.read_bytes().strip() != commit.encode()):
        ref.parent.mkdir(parents=True, exist_ok=True)
        replace_file(ref, commit.encode(), 0o644)


def snapshots(name: HubName) -> list[Path]:
    """Return the folders of all revisions, except those of other branches and tags, which are different models."""
    root = cache_folder(name)
    current = snapshot(name)
    named = {ref.read_text("utf-8", "replace").strip() for ref in root.glob("refs/**/*") if ref.is_file()}
    return [each for each in root.glob("snapshots/*") if each.is_dir() and (each == current or each.name not in named)]


def snapshots_with(name: HubName, file: str) -> list[Path]:
    """Return the revisions that have `file`: the current one, then the others, latest download first."""
    if not (cache_folder(name) / "refs" / BRANCH).is_file():
        return []  # Another program has pinned a commit, which need not be on the main branch.
    current = snapshot(name)
    found = [each for each in snapshots(name) if (each / file).is_file()]
    return sorted(found, key=lambda each: (each != current, -(each / file).lstat().st_mtime_ns, each))


def cached_models(name: HubName) -> dict[str, Path]:
    """Return the latest complete copy of each model in a repository, or else its latest one. Keys: see `model_of`."""
    files = (path.relative_to(each).as_posix() for each in snapshots(name) for path in each.rglob("*.gguf"))
    ggufs = selectable_files(name, files)
    found = {}
    for file in sorted({"", *map(model_of, ggufs)}):
        if copies := [each / file for each in snapshots_with(name, file or "config.json")]:
            found[file] = next(filter(_required_files, copies), copies[0])
    return found


def cached_model(name: HubName) -> Path | None:
    """Return the cached model, as a directory with config.json or a .gguf file, or None if it is not cached.

    Raises UnsupportedModel if several files match.
    """
    models = cached_models(name)
    folder = models.pop("", None)
    if not name.file and folder and (any(folder.glob("*.safetensors")) or not models):
        return folder
    name = HubName(name.repository, model_of(name.file) or name.file)
    if not matching_files(name.file, models):
        return None
    with suppress(UnsupportedModel):
        return models[pick_gguf(name, models)]
    # A new revision may have renamed the file.
    current = [file for file, path in models.items() if snapshot(name) in path.parents]
    return models[pick_gguf(name, matching_files(name.file, current) or models)]


def model_of(file: str) -> str:
    """Return the model that a repository's file belongs to: the first shard for GGUF, or "" for the folder."""
    return parts_of(Path(file))[0].as_posix() if file.endswith(".gguf") else ""


def name_at(path: Path) -> HubName | None:
    """Return the model that a path in a snapshot belongs to, or None for any other path."""
    for folder in (path, *path.parents):
        if folder.parent.name == "snapshots" and (name := _repository_at(folder.parents[1])):
            return HubName(name.repository, model_of(path.relative_to(folder).as_posix()))
    return None


def etag_of(path: Path) -> str:
    """Return the name of the cache blob that `path` links to, which for weights is their SHA-256; otherwise ""."""
    blob = path.readlink() if path.is_symlink() else Path()
    return blob.name.removeprefix("sha256-") if blob.parent.name == "blobs" else ""  # Ollama's have that prefix


def blob_lock(blob: Path) -> Path:
    """Return the lock file that dsdp and huggingface_hub hold while they download a blob."""
    return blob.parents[2] / ".locks" / blob.parents[1].name / f"{blob.name}.lock"


def has_size(path: Path, size: int | None) -> bool:
    """Return whether a file exists and has `size` bytes. None matches any size."""
    return path.is_file() and size in (None, path.stat().st_size)


def is_whole(name: HubName) -> bool:
    """Return whether the cache has the model's tokenizer and all its weights."""
    try:
        found = cached_model(name)
    except UnsupportedModel:
        return False
    return found is not None and is_intact(found)


def is_intact(model: Path) -> bool:
    """Return whether a folder or GGUF model has all its files, and none is known to be truncated. Hashes nothing."""
    try:
        files = _required_files(model)
        return bool(files) and all(_is_intact_file(file, (changed(file), file.stat().st_size)) for file in files)
    except (UnsupportedModel, OSError):
        return False


@lru_cache(maxsize=4096)
def _is_intact_file(path: Path, version: tuple[int, int]) -> bool:
    """Cached by `version`, because a running node scans the store every few seconds."""
    if path.suffix == ".safetensors":
        return bool(tensor_places(path))
    if path.name == "config.json":
        return bool(read_record(path))
    name = name_at(path)
    return name is None or has_size(path, read_record(cache_folder(name) / BLOB_NOTES / etag_of(path)).get("size"))


def _required_files(model: Path) -> list[Path]:
    """Return the files that a folder or GGUF model cannot load without, or [] if any is missing."""
    files = parts_of(model)
    with suppress(UnsupportedModel):
        if model.is_dir() and (weights := weight_files(model)):
            files = [*weights, model / "config.json", model / "tokenizer.json"]
    return files if all(file.is_file() for file in files) else []


def model_files(files: Iterable[str]) -> list[str]:
    """Return the .gguf files among `files` that may be a model, sorted by name."""
    found = sorted(file for file in files if file.endswith(".gguf"))
    return [file for file in found if not _COMPANION.search(file)]


def selectable_files(name: HubName, files: Iterable[str]) -> list[str]:
    """Like `model_files`, but include companions if `name` asks for a draft head, by its file or its repository."""
    if HEAD_FILE.search(name.file) or HEAD_FILE.search(name.repository):
        return sorted(file for file in files if file.endswith(".gguf"))
    return model_files(files)


def pick_gguf(name: HubName, files: Iterable[str]) -> str:
    """Return the .gguf file (or first shard) that `name` selects. Raises UnsupportedModel unless just one matches."""
    candidates = selectable_files(name, files)
    found = matching_files(name.file, candidates)
    if not name.file and len(found) > 1:
        found = matching_files(DEFAULT_QUANTIZATION, candidates) or found
    found = sorted({parts_of(Path(file))[0].as_posix() for file in found})
    if len(found) != 1:
        what = "several files match" if found else "no file matches"
        raise UnsupportedModel(
            f"{name}: {what}; use {name.repository}:FILE with one of {', '.join(candidates) or 'none'}"
        )
    return found[0]


def matching_files(wanted: str, files: Iterable[str]) -> list[str]:
    """Return the files named `wanted` or ending in that quantization, or all files if `wanted` is empty."""
    found = list(files)
    if not wanted or wanted in found:
        return [wanted] if wanted else found
    ending = re.compile(rf"(^|[-._/]){re.escape(wanted)}(-\d{{5}}-of-\d{{5}})?\.gguf$", re.IGNORECASE)
    return [file for file in found if ending.search(file) or f"/{file}".lower().endswith(f"/{wanted}".lower())]


def is_generative(model: Path) -> bool:
    """Return whether a cached model may generate text. The cache also holds others, such as embedding models."""
    if not model.is_dir():
        return True
    kinds = str(read_record(model / "config.json").get("architectures"))
    return (model / "tokenizer.json").is_file() and ("CausalLM" in kinds or "Generation" in kinds)


def repositories() -> list[HubName]:
    """Return the cached model repositories, sorted by name."""
    from huggingface_hub import constants

    return list(filter(None, map(_repository_at, sorted(Path(constants.HF_HUB_CACHE).glob("models--*--*")))))


def _repository_at(folder: Path) -> HubName | None:
    name = parse_name(folder.name.removeprefix("models--").replace("--", "/", 1))
    return name if name and cache_folder(name).absolute() == folder.absolute() else None
