"""Fetching models from the Hugging Face hub into its cache: only files that are read, no pickle and no code.

HF_HOME, HF_ENDPOINT, HF_HUB_OFFLINE and the token of `hf auth login` count as everywhere.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpsystem._files import extend, remove, replace

from ._hub_requests import Remote, has_digest, reason, without_secrets
from ._hub_requests import place_of as place_of
from .converted import describe_into, is_described
from .gguf_config import config_of
from .gguf_files import GgufFile, Progress
from .hub_cache import HubName, cache_folder, is_whole, point_to, snapshot
from .hub_listing import TEXT as TEXT
from .hub_listing import Listing, chosen
from .hub_listing import files_of as files_of
from .scratch import Say, check_space, scratch, silent

FULL = (errno.ENOSPC, errno.EDQUOT)
HEADS = (8 << 20, 32 << 20, 128 << 20)
"""Bytes from the beginning of a .gguf file in which its keys are looked for; large vocabularies take 20 MB."""
HUGE = 50_000_000_000
"""Bytes up to which the hub sends a file by HTTP."""
log = logging.getLogger("dsdp.models")

Look = Callable[[HubName, Sequence[str], Listing], None]


def unseen(name: HubName, files: Sequence[str], listing: Listing) -> None:
    """A `Look` that refuses nothing."""


def fetch(name: HubName, progress: Progress, say: Say = silent, look: Look = unseen) -> None:
    """Fetch what is missing of a model.

    `progress("downloading", bytes, of so many)`; `look(name, files, listing)` may refuse it before that. Raises
    ModelError and UnsupportedModel, the latter before anything is fetched.
    """
    with explained(name):
        listing, files = chosen(name)
        look(name, files, listing)
        _download(name, listing.commit, {file: listing.sizes[file] for file in files}, progress, say)


def text_here(name: HubName) -> Path | None:
    """The folder in the cache with the tokenizer of a model that is no .gguf file; None: there is none."""
    folder = None if name.file else snapshot(name)
    return folder if folder is not None and (folder / "tokenizer.json").is_file() else None


def fetch_text(name: HubName, models: Path, progress: Progress) -> Path:
    """A folder with a model's tokenizer and configuration, no weights; that of a .gguf file is made in `models`.

    The hub is asked for it once. Raises ModelError and UnsupportedModel.
    """
    if (folder := text_here(name)) is not None:
        return folder
    made = models / f"text-{hashlib.sha256(str(name).encode()).hexdigest()[:16]}"
    if is_described(made, str(name)):
        return made
    with explained(name):
        listing, wanted = chosen(name, text_only=True)
        if wanted[0].endswith(".gguf"):
            with scratch(models) as work:
                return describe_into(read_head(name, wanted[0], listing, work, progress), made, str(name))
        _download(name, listing.commit, {file: listing.sizes[file] for file in wanted}, progress)
    folder = snapshot(name)
    assert folder is not None
    return folder


def _download(name: HubName, commit: str, sizes: Mapping[str, int], progress: Progress, say: Say = silent) -> None:
    """All files are of one revision, whatever is pushed meanwhile; the model is there when they are."""
    blobs, folder = cache_folder(name) / "blobs", cache_folder(name) / "snapshots" / commit
    missing = {
        file: Remote(name, file, commit, size).of_that_commit()
        for file, size in sizes.items()
        if not (folder / file).is_file()
    }
    # A new revision shares most files with the one before, and an earlier attempt may have left much of one.
    new = {remote.etag: remote.size or 0 for remote in missing.values() if not (blobs / remote.etag).is_file()}
    needed = sum(max(0, size - size_there(_part(blobs / etag))) for etag, size in new.items())
    check_space(name, needed, cache_folder(name).parent, say=say if new else silent, variable="HF_HOME")
    bar = Bytes(progress, sum(new.values()))
    for file, remote in missing.items():
        if (remote.size or 0) > HUGE:
            _fetch_huge(name, file, remote, bar)
        else:
            _fetch_file(remote, blobs / remote.etag, folder / file, bar)
        bar.finish(new.pop(remote.etag, 0))
    point_to(name, commit)


def size_there(part: Path) -> int:
    """Bytes that an earlier attempt left in this file."""
    try:
        return part.stat().st_size
    except FileNotFoundError:
        return 0


def _part(blob: Path) -> Path:
    return blob.with_name(f"{blob.name}.dsdp.incomplete")


def _fetch_file(remote: Remote, blob: Path, link: Path, bar: Bytes) -> None:
    """Put a file among the cache's blobs, and a link to it into its snapshot."""
    from huggingface_hub.utils import WeakFileLock

    lock = blob.parents[2] / ".locks" / blob.parents[1].name / f"{blob.name}.lock"  # the one that others take too
    for folder in (blob.parent, lock.parent, link.parent):
        folder.mkdir(parents=True, exist_ok=True)
    with WeakFileLock(lock):
        if link.is_file():
            return  # another process was faster
        if new := not blob.is_file():
            _receive(remote, _part(blob), bar)
            replace(_part(blob), blob)
        link.unlink(missing_ok=True)  # one whose blob was deleted
        try:
            link.symlink_to(os.path.relpath(blob, link.parent))
            link.stat()  # Some systems take the order and make none, or follow none.
        except OSError:  # without links, as on most Windows machines, the snapshot holds the file itself
            replace(blob if new else shutil.copyfile(blob, _part(blob)), link)


def _fetch_huge(name: HubName, file: str, remote: Remote, bar: Bytes) -> None:
    """The hub's client has another protocol for these."""
    from huggingface_hub import hf_hub_download

    link = Path(hf_hub_download(name.repository, file, revision=remote.commit, tqdm_class=bar.part))
    with link.open("rb") as data:
        right = has_digest(data, remote.etag)
    if not right:
        link.resolve().unlink()
        link.unlink(missing_ok=True)
        raise remote.other_bytes()


def _receive(remote: Remote, part: Path, bar: Bytes, digest: str = "") -> None:
    """Fetch a file to `part`, or go on with what an earlier attempt left there. Raises ModelError for other bytes."""
    part.touch()
    try:
        with part.open("r+b") as out:
            out.seek(0, os.SEEK_END)
            remote.read_all(out, bar.show, digest)
    except (OSError, ModelError) as error:
        if getattr(error, "errno", None) in FULL or not size_there(part):
            part.unlink()
        raise


def part_in(folder: Path, sha256: str) -> Path:
    """Where `borrowed` fetches a file to."""
    return folder / f"{sha256}.incomplete"


@contextmanager
def borrowed(name: HubName, commit: str, sha256: str, folder: Path, progress: Progress) -> Iterator[Path]:
    """One file of a repository for as long as the block takes: the cache's, or one in `folder`, which is gone then.

    What an attempt that was cut off left in `folder` is gone on with. Raises ModelError.
    """
    cached = cache_folder(name) / "blobs" / sha256
    if cached.is_file():
        yield cached
        return
    part = part_in(folder, sha256)
    with explained(name, folder):
        remote = Remote(name, name.file, commit)
        _receive(remote, part, Bytes(progress, remote.size or 1), sha256)
    try:
        yield part
    finally:
        with suppress(PermissionError):  # On Windows an error that is on its way may hold the file mapped.
            remove(part)


def read_head(name: HubName, file: str, listing: Listing, folder: Path, progress: Progress) -> GgufFile:
    """The keys of a .gguf file stand at its beginning: fetch that into `folder`. The rest of the file is a hole."""
    remote = Remote(name, file, listing.commit, listing.sizes[file])
    size, head = remote.known_size(), folder / Path(file).name
    for count in HEADS:
        end = min(count, size)
        remove(head)
        with head.open("wb") as out:
            remote.read(out, end, Bytes(progress, end).show, or_all=True)
            extend(out, size)
        try:
            with np.errstate(all="ignore"):
                gguf = GgufFile(head, alone=True)
        except UnsupportedModel:
            if count >= size or count == HEADS[-1]:
                raise
            continue
        if gguf.begin <= count < size:  # Llama 3's rope scaling is a tensor, and may lie in the hole
            gguf.config = config_of(gguf.fields, gguf.tensors)
        if gguf.begin <= count or count >= size:
            return gguf
        del gguf  # It has the file mapped.
    raise UnsupportedModel(f"{name}: {file} has no end to its keys")


class Bytes:
    """Bytes over several files, from what huggingface_hub says to the bar of one."""

    def __init__(self, progress: Progress, total: int) -> None:
        self.total, self._done, self._now, self._progress = total, 0, 0, progress
        outer = self

        class Part:
            """As much of tqdm as is called."""

            def __init__(self, initial: int = 0, **more: Any) -> None:
                outer.show(initial)

            def update(self, count: float | None = 1) -> None:
                outer.show(outer._now + int(count or 0))

            def __enter__(self) -> Part:
                return self

            def __exit__(self, *exception: object) -> None:
                pass

        self.part: Any = Part

    def show(self, now: int) -> None:
        """So many bytes of the next file are here."""
        self._now = now
        self._progress("downloading", min(self._done + now, self.total), self.total)

    def finish(self, size: int) -> None:
        """One file is here."""
        self._done += size
        self.show(0)


@contextmanager
def explained(name: HubName, beside: Path | None = None) -> Iterator[None]:
    """Turn what the hub's client raises into one line, or into a warning where the model is here all the same.

    `beside`: a folder outside the cache, for what is no part of the model as the cache has it.
    """
    from huggingface_hub import constants, errors

    place, needed = without_secrets(constants.ENDPOINT), beside is not None
    folder = beside or cache_folder(name).parent
    try:
        yield
    except errors.GatedRepoError as error:
        raise ModelError(
            f"{name}: its owner asks for your consent first: agree at {place}/{name.repository}, then `hf auth login`"
        ) from error
    except errors.RepositoryNotFoundError as error:
        raise ModelError(f"{name}: {place} has no such model, or shows it after `hf auth login` only") from error
    except errors.OfflineModeIsEnabled as error:
        if needed or not is_whole(name):
            raise ModelError(f"{name} is not here, and HF_HUB_OFFLINE forbids to fetch it") from error
    except (OSError, errors.HTTPError, ValueError) as error:
        if getattr(error, "errno", None) in FULL:
            raise ModelError(f"{name}: the disk with {folder} is full") from error
        if not needed and is_whole(name):
            log.warning("%s stays as it is here; the hub's newest files cannot be had, as %s", name, reason(error))
        elif isinstance(error, OSError) and error.filename is not None:
            advice = f"{'DSDP_HOME' if needed else 'HF_HOME'} names another folder"
            raise ModelError(f"{name}: {error.filename}: {error.strerror}; {advice}") from error
        else:
            raise ModelError(f"{name}: cannot be fetched from {place}: {reason(error)}") from error
