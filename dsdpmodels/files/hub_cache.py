"""Models of the Hugging Face hub by name, as they lie in its cache, which other programs use too.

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
"""Short names of models of the hub, for people. Between nodes the full ones are used."""
USUAL = "Q4_K_M"
"""The quantisation that people who name none get, where a repository has it."""
Q4 = ":q4"  # what follows a model's name to mean its four-bit copy
BRANCH = "main"
_COMPANION = re.compile(r"mmproj|imatrix|(^|/)(mtp|dspark|dflash|eagle3)-[^/]*$|(^|/)(mtp|dspark)/", re.IGNORECASE)
"""In the names of files that lie beside a model: its picture part, its draft heads, what it was quantised with."""


@dataclass(frozen=True)
class HubName:
    """ORG/NAME[:FILE]. `file`: of a repository of .gguf files, one by its name or by its quantisation, as in Q8_0."""

    repository: str
    file: str = ""

    def __str__(self) -> str:
        return self.repository + (f":{self.file}" if self.file else "")


def parse_name(text: str) -> HubName | None:
    """ORG/NAME[:FILE], or one of `SHORT`; None where `text` is no such name."""
    base, colon, file = text.partition(":")
    found = _NAME.fullmatch(SHORT.get(base.lower(), base) + colon + file)
    if found is None or found[1].endswith((".gguf", ".safetensors")):
        return None  # the latter is a path that somebody mistyped
    return HubName(found[1], found[2] or "")


def cache_folder(name: HubName) -> Path:
    """Where the repository is kept, whether it is there or not."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE) / f"models--{name.repository.replace('/', '--')}"


def snapshot(name: HubName) -> Path | None:
    """The folder with the newest files that were fetched; None: there are none."""
    folder = cache_folder(name)
    try:
        commit = (folder / "refs" / BRANCH).read_text("utf-8").strip()
    except OSError:
        return None
    found = folder / "snapshots" / commit
    return found if found.is_dir() else None


def point_to(name: HubName, commit: str) -> None:
    """Have `snapshot` find the files of this revision, now that they are there."""
    place = cache_folder(name) / "refs" / BRANCH
    if commit != BRANCH and (not place.is_file() or place.read_text("utf-8").strip() != commit):
        place.parent.mkdir(parents=True, exist_ok=True)
        replace_file(place, commit.encode(), 0o644)


def cached_model(name: HubName) -> Path | None:
    """A directory with config.json, or a .gguf file; None: it is not here.

    Raises UnsupportedModel where several files fit.
    """
    folder = snapshot(name)
    if folder is None:
        return None
    files = model_files(path.relative_to(folder).as_posix() for path in folder.rglob("*.gguf"))
    if not name.file and (folder / "config.json").is_file() and (any(folder.glob("*.safetensors")) or not files):
        return folder
    return folder / pick_gguf(name, files) if files and fitting(name.file, files) else None


def is_whole(name: HubName) -> bool:
    """Whether the cache has a model with its tokenizer and all its weights."""
    try:
        found = cached_model(name)
        if found is not None and found.is_dir():
            return (found / "tokenizer.json").is_file() and bool(weight_files(found))
    except UnsupportedModel:
        return False
    return found is not None and all(part.is_file() for part in parts_of(found))


def model_files(files: Iterable[str]) -> list[str]:
    """Of the files in a repository or folder, the .gguf files that may be a model, in order of name."""
    found = sorted(file for file in files if file.endswith(".gguf"))
    return [file for file in found if not _COMPANION.search(file)]


def pick_gguf(name: HubName, files: Iterable[str]) -> str:
    """The file that is meant, of a model in parts the first. Raises UnsupportedModel where none fits, or several do."""
    whole = model_files(files)
    found = fitting(name.file, whole)
    if not name.file and len(found) > 1:
        found = fitting(USUAL, whole) or found
    found = sorted({parts_of(Path(file))[0].as_posix() for file in found})
    if len(found) != 1:
        what = "several files fit" if found else "no file fits"
        raise UnsupportedModel(f"{name}: {what}; write {name.repository}:FILE with one of {', '.join(whole) or 'none'}")
    return found[0]


def fitting(wanted: str, files: Iterable[str]) -> list[str]:
    """Those called `wanted`, or whose name ends with this quantisation; all where nothing is wanted."""
    found = list(files)
    if not wanted or wanted in found:
        return [wanted] if wanted else found
    ending = re.compile(rf"(^|[-._/]){re.escape(wanted)}(-\d{{5}}-of-\d{{5}})?\.gguf$", re.IGNORECASE)
    return [file for file in found if ending.search(file) or PurePosixPath(file).name == wanted]


def _writes_text(config: Path) -> bool:
    """Whether it is a configuration of a model that generates; others share the cache, such as those for search."""
    kinds = read_json(config).get("architectures") if config.is_file() else None
    return any("CausalLM" in str(kind) or "Generation" in str(kind) for kind in kinds or ())


def cached_names() -> list[HubName]:
    """Models that write text in the cache, in order of name: directories, and .gguf files one by one."""
    from huggingface_hub import constants

    names = []
    for folder in sorted(Path(constants.HF_HUB_CACHE).glob("models--*--*")):
        name = HubName("/".join(folder.name.split("--")[1:3]))
        files = snapshot(name)
        if files is None or cache_folder(name) != folder:
            continue
        if (files / "tokenizer.json").is_file() and _writes_text(files / "config.json"):
            names.append(name)
        ggufs = model_files(path.relative_to(files).as_posix() for path in files.rglob("*.gguf"))
        names += [HubName(name.repository, file) for file in ggufs if Path(file) == parts_of(Path(file))[0]]
    return names
