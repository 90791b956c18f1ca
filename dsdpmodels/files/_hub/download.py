"""Download models from the Hugging Face hub into its cache. Only needed files are downloaded, never pickles or code.

HF_HOME, HF_ENDPOINT, HF_HUB_OFFLINE and the token from `hf auth login` work as usual.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import shutil
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files._companion_names import HEAD_FILE, encoder_files_of
from dsdpmodels.files._digest_cache import note
from dsdpmodels.files._embedding import EmbeddingOnly, is_embedding
from dsdpmodels.files._gguf.config import config_of
from dsdpmodels.files._gguf.conversion_cache import describe_into, is_described
from dsdpmodels.files._gguf.reader import read_table
from dsdpmodels.files._heads import HeadOnly, head_file
from dsdpmodels.files._store import TEXT_OF, find_part
from dsdpmodels.files.gguf_files import GgufFile, Progress
from dsdpmodels.files.scratch import Say, check_space, scratch, silent
from dsdpsystem._files import extend, remove, replace

from .cache import (
    BLOB_NOTES,
    DOWNLOADED,
    HubName,
    blob_lock,
    cache_folder,
    has_size,
    is_whole,
    name_at,
    point_to,
    snapshot,
    snapshots_with,
)
from .client import Remote, has_digest, reason, without_secrets
from .listing import Listing, plan_download

DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
HEADS = (8 << 20, 32 << 20, 128 << 20)
"""Prefix sizes in bytes to try when downloading a .gguf header. Large vocabularies take 20 MB."""
HUGE = 50_000_000_000
"""Size in bytes of the largest file that the hub serves over plain HTTP."""
log = logging.getLogger("dsdp.models")

PreDownloadCheck = Callable[[HubName, Sequence[str], Listing], None]
"""A check that runs before a download, given the name, the chosen files and the hub's listing. It raises to refuse."""


def accept_all(name: HubName, files: Sequence[str], listing: Listing) -> None:
    """Accept every model. This is the default check."""


def fetch(name: HubName, progress: Progress, say: Say = silent, look: PreDownloadCheck = accept_all) -> None:
    """Download the missing and truncated files of a model and its image encoder.

    Calls `look(name, files, listing)` first, which may refuse the model, then `progress("downloading", bytes, total)`.
    Raises ModelError, or UnsupportedModel before anything is downloaded.
    """
    with hub_errors(name):
        listing, files = plan_download(name)
        look(name, files, listing)
        if not HEAD_FILE.search(files[-1]):
            files = encoder_files_of(files[-1], listing.sizes, listing.gguf_architecture) + files
        download_files(name, listing.commit, {file: listing.sizes[file] for file in files}, progress, say)


def cached_tokenizer(name: HubName) -> Path | None:
    """Return the cached folder with the tokenizer of a non-GGUF model, or None."""
    return None if name.file else next(iter(snapshots_with(name, "tokenizer.json")), None)


def cached_gguf_tokenizer(name: HubName, models: Path) -> Path | None:
    """Return the folder that `fetch_text` created in `models` for a GGUF model, or None."""
    folder = _text_folder(name, models)
    return folder if is_described(folder, str(name)) else None


def _text_folder(name: HubName, models: Path) -> Path:
    return models / f"text-{hashlib.sha256(str(name).encode()).hexdigest()[:16]}"


def fetch_text(name: HubName, models: Path, progress: Progress, try_peers: Callable[[], None] = lambda: None) -> Path:
    """Return a folder with a model's tokenizer and configuration, but no weights. For GGUF, it is created in `models`.

    Only the first call runs `try_peers`, and then contacts the hub. Raises ModelError and UnsupportedModel.
    """
    if (folder := cached_tokenizer(name) or cached_gguf_tokenizer(name, models)) is not None:
        return folder
    if find_part(str(name), TEXT_OF) is None:
        try_peers()
    if folder := find_part(str(name), TEXT_OF):
        return folder
    with hub_errors(name):
        listing, wanted = plan_download(name, text_only=True)
        if wanted[0].endswith(".gguf"):
            with scratch(models) as work:
                head = read_head(name, wanted[0], listing, work, progress)
                return describe_into(head, _text_folder(name, models), str(name))
        download_files(name, listing.commit, {file: listing.sizes[file] for file in wanted}, progress)
    folder = snapshot(name)
    assert folder is not None
    return folder


def download_files(name: HubName, commit: str, sizes: Mapping[str, int], progress: Progress, say: Say = silent) -> None:
    """Download files from one commit, even if newer ones are pushed meanwhile, then make that commit current."""
    blobs, folder = cache_folder(name) / "blobs", cache_folder(name) / "snapshots" / commit
    remotes = {
        file: Remote(name, file, commit, size).require_commit()
        for file, size in sizes.items()
        if not has_size(folder / file, size)
    }
    # Some mirrors report sizes only in file responses.
    missing = {file: remote for file, remote in remotes.items() if not has_size(folder / file, remote.size)}
    # A new revision shares most files with the previous one, and an earlier attempt may have left a partial file.
    new = {each.etag: each.size or 0 for each in missing.values() if not has_size(blobs / each.etag, each.size)}
    needed = sum(max(0, size - partial_size(_partial_path(blobs / etag))) for etag, size in new.items())
    check_space(name, needed, cache_folder(name).parent, say=say if new else silent, variable="HF_HOME")
    bar = DownloadProgress(progress, sum(new.values()))
    notes = cache_folder(name) / BLOB_NOTES
    for file, remote in missing.items():
        notes.mkdir(parents=True, exist_ok=True)
        note(notes / remote.etag, {"file": file, "size": remote.size})
        marker = cache_folder(name) / DOWNLOADED / commit / file
        marker.parent.mkdir(parents=True, exist_ok=True)
        marker.touch()
        if (remote.size or 0) > HUGE:
            truncated = (folder / file).is_file() or (remote.etag in new and (blobs / remote.etag).is_file())
            _fetch_huge(name, file, remote, bar, force=truncated)
        else:
            _fetch_file(remote, blobs / remote.etag, folder / file, bar)
        bar.finish(new.pop(remote.etag, 0))
    point_to(name, commit)


def partial_size(part: Path) -> int:
    """Return the size in bytes of a partial download, or 0 if there is none."""
    try:
        return part.stat().st_size
    except FileNotFoundError:
        return 0


def _partial_path(blob: Path) -> Path:
    return blob.with_name(f"{blob.name}.dsdp.incomplete")


def _fetch_file(remote: Remote, blob: Path, link: Path, bar: DownloadProgress) -> None:
    """Download a file into the cache's blobs, and link to it from its snapshot."""
    from huggingface_hub.utils import WeakFileLock

    lock = blob_lock(blob)
    for folder in (blob.parent, lock.parent, link.parent):
        folder.mkdir(parents=True, exist_ok=True)
    with WeakFileLock(lock):
        if has_size(link, remote.size):
            return  # another process was faster
        if new := not has_size(blob, remote.size):
            _receive(remote, _partial_path(blob), bar)
            replace(_partial_path(blob), blob)
        link.unlink(missing_ok=True)  # a dangling link or a truncated file
        try:
            link.symlink_to(os.path.relpath(blob, link.parent))
            link.stat()  # Some systems report success but do not create or follow the link.
        except OSError:  # without links, as on most Windows machines, the snapshot holds the file itself
            replace(blob if new else shutil.copyfile(blob, _partial_path(blob)), link)


def _fetch_huge(name: HubName, file: str, remote: Remote, bar: DownloadProgress, force: bool) -> None:
    """Download a file larger than `HUGE` with the hub's client, which has a separate protocol for such files."""
    from huggingface_hub import hf_hub_download

    cached = name_at(cache_folder(name) / "snapshots" / remote.commit) or name  # Its letter case may differ.
    link = Path(
        hf_hub_download(cached.repository, file, revision=remote.commit, force_download=force, tqdm_class=bar.part)
    )
    with link.open("rb") as data:
        valid = has_digest(data, remote.etag)
    if not valid:
        link.resolve().unlink()
        link.unlink(missing_ok=True)
        raise remote.checksum_error()


def _receive(remote: Remote, part: Path, bar: DownloadProgress, digest: str = "") -> None:
    """Download a file to `part`, resuming an earlier attempt. Raises ModelError on a checksum mismatch."""
    part.touch()
    try:
        with part.open("r+b") as out:
            out.seek(0, os.SEEK_END)
            remote.read_all(out, bar.show, digest)
    except (OSError, ModelError) as error:
        if getattr(error, "errno", None) in DISK_FULL or not partial_size(part):
            part.unlink()
        raise


def part_in(folder: Path, sha256: str) -> Path:
    """Return the path that `temporary_download` downloads a file to."""
    return folder / f"{sha256}.incomplete"


@contextmanager
def temporary_download(name: HubName, commit: str, sha256: str, folder: Path, progress: Progress) -> Iterator[Path]:
    """Yield one file of a repository: the cached copy, or a download in `folder` that is deleted afterwards.

    An interrupted download in `folder` is resumed. Raises ModelError.
    """
    cached = cache_folder(name) / "blobs" / sha256
    if cached.is_file():
        yield cached
        return
    part = part_in(folder, sha256)
    with hub_errors(name, folder):
        remote = Remote(name, name.file, commit)
        _receive(remote, part, DownloadProgress(progress, remote.size or 1), sha256)
    try:
        yield part
    finally:
        with suppress(PermissionError):  # On Windows, a propagating exception may keep the file mapped.
            remove(part)


def _sparse_heads(name: HubName, file: str, listing: Listing, head: Path, progress: Progress) -> Iterator[int]:
    """Write ever longer starts of a file to the sparse file `head`, and yield the bytes that were asked for."""
    remote = Remote(name, file, listing.commit, listing.sizes[file])
    size = remote.known_size()
    for count in HEADS:
        end = min(count, size)
        remove(head)
        with head.open("wb") as out:
            remote.read(out, end, DownloadProgress(progress, end).show, or_all=True)
            extend(out, size)
        yield count


def read_shard_head(name: HubName, file: str, listing: Listing, folder: Path, progress: Progress) -> None:
    """Download only the tensor table of a later shard into a sparse file in `folder`. Raises ModelError."""
    head = folder / Path(file).name
    for count in _sparse_heads(name, file, listing, head, progress) if file in listing.sizes else ():
        with suppress(ValueError, struct.error):
            if read_table(head)[2] <= count:
                return
    raise ModelError(f"{name}: the shard {file} is missing or damaged; choose another quantization or repository")


def read_head(name: HubName, file: str, listing: Listing, folder: Path, progress: Progress) -> GgufFile:
    """Download only the header of a .gguf file into a sparse file in `folder`, and parse it."""
    head = folder / Path(file).name
    for count in _sparse_heads(name, file, listing, head, progress):
        size = head.stat().st_size
        if found := head_file(head):
            raise HeadOnly(name, found)
        try:
            with np.errstate(all="ignore"):
                gguf = GgufFile(head, alone=True)
        except UnsupportedModel as error:
            if is_embedding(head):
                raise EmbeddingOnly(name) from error
            if count >= size or count == HEADS[-1]:
                raise
            continue
        if gguf.begin <= count < size:  # Llama 3's RoPE scaling is a tensor, which may not have been downloaded
            gguf.config = config_of(gguf.fields, gguf.tensors)
        if gguf.begin <= count or count >= size:
            return gguf
        del gguf  # It has the file mapped.
    raise UnsupportedModel(f"{name}: the header of {file} is too large")


class DownloadProgress:
    """Download progress in bytes across several files. `part` is a tqdm replacement to pass to huggingface_hub."""

    def __init__(self, progress: Progress, total: int) -> None:
        self.total, self._done, self._now, self._progress = total, 0, 0, progress
        outer = self

        class Part:
            """The subset of tqdm's interface that huggingface_hub calls."""

            def __init__(self, initial: int = 0, **kwargs: Any) -> None:
                outer.show(initial)

            def update(self, count: float | None = 1) -> None:
                outer.show(outer._now + int(count or 0))

            def _ignore(self, *args: Any, **kwargs: Any) -> None:
                pass

            # Without `update_transfer`, the Xet client would open a second bar and count every byte twice.
            update_transfer = set_transfer_postfix_str = set_postfix_str = _ignore

            def __enter__(self) -> Part:
                return self

            def __exit__(self, *exception: object) -> None:
                pass

        self.part: Any = Part

    def show(self, now: int) -> None:
        """Report that `now` bytes of the current file have arrived."""
        self._now = now
        self._progress("downloading", min(self._done + now, self.total), self.total)

    def finish(self, size: int) -> None:
        """Record that a file of `size` bytes is complete."""
        self._done += size
        self.show(0)


@contextmanager
def hub_errors(name: HubName, beside: Path | None = None) -> Iterator[None]:
    """Convert the hub client's exceptions to a one-line ModelError, or suppress them if the model is already cached.

    `beside`: the destination of a download outside the cache, for which a cached model is not a substitute.
    """
    from huggingface_hub import constants, errors

    endpoint, needed = without_secrets(constants.ENDPOINT), beside is not None
    folder = beside or cache_folder(name).parent
    try:
        yield
    except errors.GatedRepoError as error:
        raise ModelError(
            f"{name} is a gated model: accept its terms at {endpoint}/{name.repository}, then run `hf auth login`"
        ) from error
    except errors.RepositoryNotFoundError as error:
        raise ModelError(f"{name}: {endpoint} has no such model; if it is private, run `hf auth login`") from error
    except errors.OfflineModeIsEnabled as error:
        if needed or not is_whole(name):
            raise ModelError(f"{name} is not downloaded, and HF_HUB_OFFLINE prevents downloading it") from error
    except (OSError, errors.HTTPError, ValueError) as error:
        if getattr(error, "errno", None) in DISK_FULL:
            raise ModelError(f"{name}: the disk with {folder} is full") from error
        if not needed and is_whole(name):
            log.warning("%s: using the cached copy, because updating it from the hub failed: %s", name, reason(error))
        elif isinstance(error, OSError) and error.filename is not None:
            advice = f"set {'DSDP_HOME' if needed else 'HF_HOME'} to use another folder"
            raise ModelError(f"{name}: {error.filename}: {error.strerror}; {advice}") from error
        else:
            raise ModelError(f"{name}: cannot be downloaded from {endpoint}: {reason(error)}") from error
