"""The manifest of a model: its files, with their sizes and digests."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from pathlib import Path

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.disk import home
from dsdpmodels.files._builtin_models import PULLABLE
from dsdpmodels.files._companion_names import HEAD, HEAD_FILE, Companion
from dsdpmodels.files._gguf.conversion_cache import known_sha256
from dsdpmodels.files._gguf.reader import parts_of
from dsdpmodels.files._heads import head_file
from dsdpmodels.files._hub.cache import Q4, etag_of, is_intact, name_at, snapshots, snapshots_with
from dsdpmodels.files._hub.listing import TEXT_FILES
from dsdpmodels.files._tokenizer.loader import TEMPLATES
from dsdpmodels.files.hf_weights import INDEX, weight_files
from dsdpmodels.files.ollama_models import MEDIA_TYPE, PREFIX, ollama_layers


class Origin(Enum):
    """Where a model's files are. dsdp never deletes those of OLLAMA and LOCAL models."""

    DATA_DIRECTORY = auto()
    HUB = auto()
    PEERS = auto()
    OLLAMA = auto()
    LOCAL = auto()


class State(StrEnum):
    """How much of a model is stored."""

    READY = "ready"
    LAYERS = "layers"
    """Only the layers of this machine's pipeline stage."""
    INCOMPLETE = "incomplete"
    """Only the tokenizer, an interrupted download, or damaged or missing files."""


@dataclass(frozen=True)
class ManifestFile:
    """One file of a model."""

    path: Path
    size: int
    """In bytes."""

    def digest(self) -> str:
        """Return the hub's etag, which for weights is their SHA-256, or hash the file once. Raises OSError."""
        return etag_of(self.path) or known_sha256(self.path, home() / "models")


@dataclass(frozen=True)
class Manifest:
    """The files that a model name resolves to."""

    name: str
    """The canonical name, as `dsdp list` shows it. For a user's own files, this is the absolute path."""
    origin: Origin
    path: Path | None
    """The model's folder or GGUF file, or None if it is not downloaded."""

    @property
    def served_name(self) -> str:
        """The name that nodes announce."""
        if self.origin is Origin.HUB:
            repository, colon, file = self.name.partition(":")
            return repository + colon + file.rpartition("/")[2]
        return served_name(self.name)

    @property
    def external(self) -> bool:
        """Whether the files belong to the user or to Ollama."""
        return self.origin in (Origin.OLLAMA, Origin.LOCAL)

    def is_ready(self) -> bool:
        """Return whether all files are present, and none is known to be truncated."""
        return self.path is not None and is_intact(self.path)

    def files(self) -> list[ManifestFile]:
        """Return the weights, unless some are missing, and the tokenizer and configuration files."""
        if self.path is None:
            return []
        found = []
        with suppress(UnsupportedModel, OSError):
            paths = [*(self.path / name for name in (*TEXT_FILES, INDEX)), *self.path.glob(f"{TEMPLATES}/[!.]*.jinja")]
            found += [ManifestFile(path, path.stat().st_size) for path in paths if path.is_file()]
            found += weights_in(self.path)
        return found


def weights_in(model: Path) -> list[ManifestFile]:
    """Return the weight files of a folder, or the shards of a GGUF file. Raises UnsupportedModel and OSError."""
    paths = weight_files(model) if model.is_dir() else parts_of(model)
    return [ManifestFile(path, path.stat().st_size) for path in paths]


def companions_of(kind: Companion, name: str, gguf: Path) -> list[Path]:
    """Return the companions of a GGUF model, best first: in Ollama, its repository or its folder."""
    if name.startswith(PREFIX):
        with suppress(ModelError):  # A copy from peers is unknown to Ollama.
            layers = ollama_layers(name.removeprefix(PREFIX))
            return [path for media_type, path in layers if media_type == MEDIA_TYPE + kind.ollama_layer]
    if hub := name_at(gguf):
        files = {path.relative_to(each).as_posix() for each in snapshots(hub) for path in each.rglob("*.gguf")}
        paths = [each / file for file in kind.candidates(hub.file, files) for each in snapshots_with(hub, file)]
        return list(filter(is_intact, paths))
    folder = gguf.parent
    paths = [*folder.glob("[!.]*.gguf"), *folder.glob("[Mm][Tt][Pp]/[!.]*.gguf")]
    files = {path.relative_to(folder).as_posix() for path in paths if path.is_file()}
    found = kind.candidates(gguf.name, files, same_repository=False)
    return [folder / file for file in found if kind is not HEAD or HEAD_FILE.search(file) or head_file(folder / file)]


def served_name(model: str) -> str:
    """Return the name under which a model that `dsdp list` shows is served."""
    path = Path(model.removesuffix(Q4))
    if not path.is_absolute():
        return model
    is_built_in = path.stem.lower() in PULLABLE  # One name must not mean two models.
    return (Path(local_name(path)).name if path.is_dir() or is_built_in else path.stem) + Q4 * model.endswith(Q4)


def local_name(path: Path) -> str:
    """Return the canonical name of a user's file or folder. Links are kept, since their names are the served names."""
    path = path.expanduser().absolute()
    if path.name == "..":
        return str(path.resolve())
    return str(path.parent.resolve() / path.name if ".." in path.parts else path)
