"""Download only some layers of a hub model, into an ordinary model folder whose weight files are sparse.

The folder is in the data directory, because other programs expect complete files in the hub's cache. Its metadata file
records each file's downloaded byte ranges under "held", so that downloads can resume and more layers can be added.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

from dsdpmodels.base import ModelError
from dsdpmodels.disk import home
from dsdpmodels.files._gguf import layer_offsets as _gguf_layers
from dsdpmodels.files._gguf.conversion_cache import FORMAT, build_folder, read_metadata, write_metadata
from dsdpmodels.files._store import PART_OF, find_part, part_path
from dsdpmodels.files.gguf_files import Progress
from dsdpmodels.files.hf_weights import weight_files
from dsdpmodels.files.layer_names import needs_tensor
from dsdpmodels.files.safetensors_files import tensor_places
from dsdpmodels.files.scratch import Say, check_space, silent
from dsdproto.policy._layer_split import gaps
from dsdproto.roles.stage import format_layers
from dsdpsystem._files import extend

from .cache import BRANCH, HubName, parse_name
from .client import Remote, RemoteFile
from .download import DownloadProgress, PreDownloadCheck, accept_all, hub_errors
from .listing import Listing, plan_download

BEGINNING = 1 << 17
"""Bytes to request first from a weight file. Most headers are shorter."""
PIECE = 1 << 27
"""Bytes to download between metadata updates: the maximum that a killed process has to download again."""

Span = tuple[int, int]
Ranges = Mapping[str, list[Span]]
"""Byte ranges, by file."""


def folder_of(name: HubName) -> Path | None:
    """Return the folder with a partial download of the model (possibly only headers), or None."""
    return find_part(str(name), PART_OF)


def sparse_bytes(folder: Path) -> int:
    """Return the number of bytes in a folder's sparse files that were never downloaded and use no disk space."""
    downloads = read_metadata(folder).get("held", {})
    return sum((folder / file).stat().st_size - _total(entry["ranges"]) for file, entry in downloads.items())


def prepare_folder(
    name: HubName, progress: Progress, look: PreDownloadCheck = accept_all, *, pooled: bool = False
) -> Path | None:
    """Return a folder with the model's configuration, tokenizer and weight headers, downloading them on first use.

    Returns None for a GGUF model that a pipeline can only use whole, unless it is to be `pooled`. `look` runs before
    the download, and may refuse it. Raises ModelError and UnsupportedModel.
    """
    if (found := folder_of(name)) is not None:
        return found
    target = part_path(str(name))
    with folder_lock(target), hub_errors(name, target.parent):
        if (found := folder_of(name)) is not None:
            return found  # another process was faster
        listing, files = plan_download(name)
        look(name, files, listing)
        if files[-1].endswith(".gguf"):
            return _begin_gguf(HubName(name.repository, Path(files[-1]).name), listing, files, progress, pooled)

        def fill(work: Path) -> dict[str, Any]:
            downloads = download_headers(_remotes(name, listing, files), work, progress)
            return {"format": FORMAT, "part_of": str(name), "commit": listing.commit, "held": downloads}

        build_folder(target, fill)
    return target


def _begin_gguf(name: HubName, listing: Listing, files: Sequence[str], progress: Progress, pooled: bool) -> Path | None:
    def fill(work: Path) -> dict[str, Any]:
        headers = _gguf_layers.download_headers(_remotes(name, listing, files), work, progress, allow_whole=pooled)
        return {"format": FORMAT, "part_of": str(name), "commit": listing.commit} | headers

    try:
        if read_metadata(part_path(str(name))).get("part_of") != str(name):  # Or else it was begun under another name.
            build_folder(part_path(str(name)), fill)
    except _gguf_layers.WholeFileRequired:
        return None
    return part_path(str(name))


def missing(folder: Path, part: range, ranges: Ranges | None = None) -> dict[str, list[Span]]:
    """Return the byte ranges, by file, that the layers in `part` still need. Empty for a complete model.

    :param ranges: all that they need, if that differs from what they need in a pipeline.

    Raises UnsupportedModel.
    """
    if ranges is not None:
        return missing_ranges(folder, ranges.items())
    return missing_ranges(folder, _needed(folder, read_metadata(folder).get("held", {}), part))


def missing_ranges(folder: Path, needed: Iterable[tuple[str, list[Span]]]) -> dict[str, list[Span]]:
    """Return what is not downloaded yet of some files' byte ranges."""
    downloads, found = read_metadata(folder).get("held", {}), {}
    for file, spans in needed:
        downloaded = _merge_spans((low, high) for low, high in downloads[file]["ranges"])
        found[file] = [gap for low, high in _merge_spans(spans) if low < high for gap in gaps(low, high, downloaded)]
    return {file: spans for file, spans in found.items() if spans}


def _needed(folder: Path, downloads: Mapping[str, Any], layers: range) -> Iterator[tuple[str, list[Span]]]:
    """Yield each weight file with the byte ranges of `layers`. For GGUF, they come from the metadata."""
    for file, entry in downloads.items():
        if "layers" in entry:
            yield file, [(low, high) for layer in layers for low, high in entry["layers"].get(str(layer), ())]
    for path, names in weight_files(folder).items() if downloads else ():
        offsets = tensor_places(path)
        needed = [
            name for name in (offsets if names is None else names) if name in offsets and needs_tensor(name, layers)
        ]
        yield path.relative_to(folder).as_posix(), [offsets[name] for name in needed]


def download_layers(
    folder: Path, part: range, progress: Progress, say: Say = silent, ranges: Ranges | None = None
) -> None:
    """Download the `missing` ranges. Calls `say(line)` with the size, then `progress("downloading", bytes, total)`.

    Raises ModelError and UnsupportedModel.
    """
    if not missing(folder, part, ranges):
        return
    name = parse_name(read_metadata(folder)["part_of"])
    if name is None:
        raise not_shared(read_metadata(folder)["part_of"])
    with folder_lock(folder), hub_errors(name, folder):
        if lacking := missing(folder, part, ranges):  # another process may have downloaded them meanwhile
            what = f"{format_layers(part.start, part.stop)} of {name}"
            fetch_ranges(folder, lacking, lambda file: _same_file(name, folder, file), what, progress, say)


def not_shared(name: str) -> ModelError:
    """Return the error for a model that is not on the hub, and that no peer has sent."""
    return ModelError(
        f"{name} is a file or folder on another machine, which does not share it right now; start that machine with "
        "`dsdp up --share-weights on`, or copy it here, and pass its path to --model"
    )


def fetch_ranges(
    folder: Path,
    ranges: Ranges,
    open_remote: Callable[[str], RemoteFile],
    what: str,
    progress: Progress,
    say: Say,
) -> None:
    """Check the disk space, and download byte ranges of a locked folder's files. `what` describes them to the user."""
    bar = DownloadProgress(progress, sum(map(_total, ranges.values())))
    check_space(what, bar.total, folder.parent, say=say)
    for file, spans in ranges.items():
        remote = open_remote(file)
        for low, high in spans:
            for start in range(low, high, PIECE):
                _fetch_chunk(remote, folder, file, (start, min(high, start + PIECE)), bar)


def _same_file(name: HubName, folder: Path, file: str) -> Remote:
    """Return the hub file that the partial download came from. Raises ModelError if the file has since changed."""
    from huggingface_hub import errors

    metadata, size = read_metadata(folder), (folder / file).stat().st_size
    try:
        remote = Remote(name, file, metadata.get("commit", BRANCH), size)
    except errors.RevisionNotFoundError:  # the history was squashed, but the file may be unchanged
        remote = Remote(name, file, BRANCH, size)
    if remote.etag != metadata["held"][file]["etag"]:
        raise ModelError(f"{name} has changed on the hub: run `dsdp models --remove {name}`, then download it again")
    return remote


def _fetch_chunk(remote: RemoteFile, folder: Path, file: str, span: Span, bar: DownloadProgress) -> None:
    """Download one byte range into the sparse file, and record how much of it arrived."""
    metadata, (start, end) = read_metadata(folder), span
    entry = metadata["held"][file]
    with (folder / file).open("r+b") as out:
        out.seek(start)
        try:
            remote.read(out, end, lambda offset: bar.show(offset - start))
        finally:
            out.flush()
            os.fsync(out.fileno())
            entry["ranges"] = _merge_spans([*map(tuple, entry["ranges"]), (start, out.tell())])
            entry.pop("only_header", None)
            write_metadata(folder, metadata)
    bar.finish(end - start)


def _remotes(name: HubName, listing: Listing, files: Sequence[str]) -> dict[str, Remote]:
    return {file: Remote(name, file, listing.commit, listing.sizes[file]).require_commit() for file in files}


def download_headers(remotes: Mapping[str, RemoteFile], work: Path, progress: Progress) -> Mapping[str, Any]:
    """Download files into `work`, but only the headers of weight files. Return the metadata for the weight files."""
    weights = {file: remote.known_size() for file, remote in remotes.items() if file.endswith(".safetensors")}
    counts = {file: min(weights[file], BEGINNING) if file in weights else remotes[file].size or 0 for file in remotes}
    bar, downloads = DownloadProgress(progress, sum(counts.values())), {}
    for file, remote in remotes.items():
        (work / file).parent.mkdir(parents=True, exist_ok=True)
        with (work / file).open("w+b") as out:
            if file in weights:
                header = 0, _fetch_header(remote, out, bar)
                downloads[file] = {"etag": remote.etag, "ranges": [header], "only_header": True}
            else:
                remote.read_all(out, bar.show)
        bar.finish(counts[file])
    for file in weights:
        tensor_places(work / file)  # report a malformed file before downloading its layers
    return downloads


def _fetch_header(remote: RemoteFile, out: BinaryIO, bar: DownloadProgress) -> int:
    """Extend `out` to the weight file's size and download its header. Return the number of bytes downloaded."""
    size = remote.known_size()
    extend(out, size)
    remote.read(out, min(size, BEGINNING), bar.show)
    received = out.tell()
    out.seek(0)
    header = 8 + int.from_bytes(out.read(8), "little")
    out.seek(received)
    if header <= size:
        remote.read(out, header, lambda offset: None)
    return out.tell()


def _merge_spans(spans: Iterable[Span]) -> list[Span]:
    """Return the spans sorted, with adjacent and overlapping ones merged."""
    found: list[Span] = []
    for low, high in sorted(spans):
        if found and low <= found[-1][1]:
            low, high = found[-1][0], max(found.pop()[1], high)
        found.append((low, high))
    return found


@contextmanager
def folder_lock(folder: Path) -> Iterator[None]:
    """Hold a lock that allows only one process at a time to write to the folder."""
    from filelock import FileLock

    downloads = home() / "downloads"
    downloads.mkdir(parents=True, exist_ok=True)
    with FileLock(downloads / f"{folder.name}.lock"):
        yield


def _total(spans: Iterable[Sequence[int]]) -> int:
    return sum(high - low for low, high in spans)
