"""Find, share and download companions: files that accompany a model without being part of its identity.

A companion from the model's own repository may lie beside it in the hub's cache. Any other download goes into a folder
of its own in the data directory, in the format of `partial_download`: one GGUF file, or sparse safetensors files.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from dsdpmodels.base import ModelError

from . import _peers
from ._companion_names import PROCESSOR_FILES, Companion
from ._gguf.conversion_cache import FORMAT, build_folder, read_metadata
from ._hub import partial_download
from ._hub.cache import Q4, has_size
from ._hub.client import RemoteFile
from ._store import companion_path, companions_of, path_of
from .gguf_files import Progress
from .hf_weights import INDEX, weight_files
from .models_store import ModelFiles
from .safetensors_files import tensor_places
from .scratch import Say, check_space, silent

SETTINGS_FILES = ("config.json", INDEX, *PROCESSOR_FILES)


def gguf_of(files: ModelFiles) -> Path | None:
    """Return a model's GGUF file. Clients know only its converted folder, which identical files share."""
    if files.gguf or not (source := read_metadata(files.directory).get("gguf")):
        return files.gguf
    with suppress(ModelError):
        source = path_of(files.name.removesuffix(Q4)) or source
    return Path(source)


def local_ggufs(kind: Companion, files: ModelFiles) -> list[Path]:
    """Return the GGUF files on this machine that may be a model's companion, best first."""
    gguf = gguf_of(files)
    copy = companion_path(kind, files.name) / kind.file
    return (companions_of(kind, files.name.removesuffix(Q4), gguf) if gguf else []) + [copy] * copy.is_file()


def local_folder(kind: Companion, files: ModelFiles) -> Path | None:
    """Return the folder of a companion in safetensors files, if its download is complete."""
    folder = companion_path(kind, files.name)
    return folder if read_metadata(folder).get("held") and not _missing(kind, folder) else None


def shared_files(kind: Companion, files: ModelFiles, weights: Path, settings: Path | None = None) -> dict[str, Path]:
    """Return a companion's files by their names in a manifest. `settings`: their folder, if it is not `weights`."""
    if weights.is_file():
        return {"config.json": files.directory / "config.json", kind.file: weights}
    found = {name: path for name in SETTINGS_FILES if (path := (settings or weights) / name).is_file()}
    return found | {path.relative_to(weights).as_posix(): path for path in weight_files(weights)}


def on_peers(kind: Companion, files: ModelFiles, progress: Progress) -> Mapping[str, RemoteFile]:
    """Return the files of a companion that a peer shares, or {}. Reading them raises `_peers.SourceFailed`."""
    name = files.name.removesuffix(Q4) + kind.suffix
    found = _peers.find_model(name, progress) if len(name.encode()) <= 128 else None
    return found[1] if found else {}


def download(
    kind: Companion,
    files: ModelFiles,
    remotes: Mapping[str, RemoteFile],
    progress: Progress,
    say: Say = silent,
    tensors: bool = True,
) -> None:
    """Download a companion into its own folder. Without `tensors`, safetensors files get only their headers."""
    name = files.name.removesuffix(Q4)
    what = f"the {kind.label} of {name}"
    folder = companion_path(kind, name)
    wanted = {x: remotes[x] for x in remotes if x in (*SETTINGS_FILES, kind.file) or x.endswith(".safetensors")}
    etags = {file: remote.etag for file, remote in wanted.items()}

    def fill(work: Path) -> dict[str, Any]:
        if kind.file in wanted:
            check_space(what, wanted[kind.file].known_size(), folder.parent, say=say)
        headers = partial_download.download_headers(wanted, work, progress)
        return {"format": FORMAT, kind.field: name, "etags": etags, "held": headers}

    with partial_download.folder_lock(folder):
        if not all(has_size(folder / file, remote.size) for file, remote in wanted.items()):
            shutil.rmtree(folder, ignore_errors=True)
        if read_metadata(folder).get("etags") != etags:
            build_folder(folder, fill)
        if tensors and (missing := _missing(kind, folder)):
            partial_download.fetch_ranges(folder, missing, wanted.__getitem__, what, progress, say)


def _missing(kind: Companion, folder: Path) -> dict[str, list[partial_download.Span]]:
    """Return the byte ranges of a companion's tensors that a download still lacks, by file."""
    needed = [
        (file, [span for name, span in tensor_places(folder / file).items() if kind.tensors.match(name)])
        for file in read_metadata(folder)["held"]
    ]
    return partial_download.missing_ranges(folder, needed)
