"""Assign the files of a cached hub repository to its models, and delete those of one model.

huggingface_hub's `scan_cache_dir` skips a whole repository if one link is broken, so the files are selected here.
Its `DeleteCacheStrategy` deletes them, because only it knows who else uses a file in the cache-wide blob store.
"""

from __future__ import annotations

import shutil
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from dsdpmodels.base import ModelError
from dsdpmodels.files._digest_cache import read_record
from dsdpmodels.files._hub.cache import (
    BLOB_NOTES,
    BRANCH,
    DOWNLOADED,
    HubName,
    blob_lock,
    cache_folder,
    etag_of,
    model_of,
    snapshot,
    snapshots,
)
from dsdpsystem._files import try_lock


def files_by_model(repository: HubName) -> dict[str, list[Path]]:
    """Group by `model_of` the symlinks of all revisions, the partial downloads, and dsdp's per-blob metadata files."""
    root = cache_folder(repository)
    found = defaultdict(list)
    for folder in snapshots(repository):
        for path in folder.rglob("*"):
            if not path.is_dir():
                found[model_of(path.relative_to(folder).as_posix())].append(path)
    for path in (*root.glob("blobs/*.incomplete"), *root.glob(f"{BLOB_NOTES}/*")):
        metadata = read_record(root / BLOB_NOTES / path.name.partition(".")[0])
        found[model_of(str(metadata.get("file", "")))].append(path)
    return dict(found)


def written_by_dsdp(path: Path) -> bool:
    """Return whether a path from `files_by_model` shows that dsdp began the download."""
    return path.parent.name == BLOB_NOTES or path.name.endswith(".dsdp.incomplete")


def foreign_files(name: HubName, paths: Collection[Path]) -> set[Path]:
    """Return those of `files_by_model` that another program downloaded, and that are not in the main revision."""
    root = cache_folder(name)
    notes = {path.name for path in root.glob(f"{BLOB_NOTES}/*")}
    partial = [path for path in paths if path.parent == root / "blobs" and not written_by_dsdp(path)]
    found = {path for path in partial if path.name.partition(".")[0] not in notes}
    blobs = {folder: set(map(etag_of, folder.rglob("*"))) for folder in root.glob("snapshots/*")}
    for folder in blobs.keys() - {snapshot(name)}:
        markers = root / DOWNLOADED / folder.name
        # A revision without markers is also dsdp's if only it has a blob that dsdp downloaded.
        unshared = blobs[folder].difference(*(blobs[other] for other in blobs if other != folder))
        if markers.exists() or not unshared & notes:
            inside = (path for path in paths if path.is_relative_to(folder))
            found |= {path for path in inside if not (markers / path.relative_to(folder)).exists()}
    return found


def delete(name: HubName, paths: Collection[Path]) -> None:
    """Delete one model's `paths`, and the blobs that nothing else links to.

    Raises ModelError if the model is being downloaded, and OSError.
    """
    from huggingface_hub import DeleteCacheStrategy

    root = cache_folder(name)
    if any(_is_locked(path) for path in paths if path.parent == root / "blobs"):
        raise ModelError(f"{name} is being downloaded; stop the download first")
    etags = {path.name if path.parent.name == BLOB_NOTES else etag_of(path) for path in paths}
    for path in paths:
        path.unlink(missing_ok=True)
        if path.is_relative_to(root / "snapshots"):
            (root / DOWNLOADED / path.relative_to(root / "snapshots")).unlink(missing_ok=True)
    links = [path for path in root.glob("snapshots/**/*") if not path.is_dir()]
    etags -= set(map(etag_of, links))
    # refs/main must keep its folder, or huggingface_hub considers the repository corrupted.
    used = {snapshot(name), *(folder for link in links for folder in link.parents)}
    blobs = frozenset(blob for blob in root.glob("blobs/*") if blob.name in etags)
    empty = frozenset(snapshots(name)) - used
    none: frozenset[Path] = frozenset()
    # Versions without this field have no cache-wide blob store.
    extra: dict[str, Any] = {"cache_dir": root.parent} if hasattr(DeleteCacheStrategy, "cache_dir") else {}
    # Deleting a repository does not follow links, and its folder or its blobs may have been moved to another disk.
    DeleteCacheStrategy(0, blobs=blobs, refs=none, repos=none, snapshots=empty, **extra).execute()
    left = [path for paths in files_by_model(name).values() for path in paths]
    if left and foreign_files(name, left).issuperset(left) and (main := snapshot(name)):
        # Without the branch, another program's pinned commit is not listed or served in the model's place.
        (root / "refs" / BRANCH).unlink()
        shutil.rmtree(main)
    if links or left:
        return
    if root.is_symlink():  # The link is the user's, and directs the next download.
        for folder in ("blobs", "refs", "snapshots", DOWNLOADED):
            shutil.rmtree(root / folder, ignore_errors=True)
    else:
        DeleteCacheStrategy(0, blobs=none, refs=none, repos=frozenset([root]), snapshots=none, **extra).execute()


def _is_locked(partial: Path) -> bool:
    blob = partial.with_name(partial.name.partition(".")[0])
    with suppress(OSError), blob_lock(blob).open("r+b") as lock:
        return not try_lock(lock.fileno(), shared=False)
    return False
