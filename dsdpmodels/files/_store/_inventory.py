"""List and remove the stored models."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files._companion_names import COMPANIONS, HEAD, HEAD_FILE
from dsdpmodels.files._embedding import is_embedding
from dsdpmodels.files._gguf.conversion_cache import read_metadata
from dsdpmodels.files._hub import cache as hub_cache
from dsdpmodels.files._hub.cache import Q4, HubName, cache_folder, parse_name
from dsdpmodels.files._names import spellings
from dsdpmodels.files.ollama_models import PREFIX

from . import _hub_files
from ._manifest import Manifest, Origin, State, companions_of, local_name
from ._parts import COPY_OF, TEXT_OF, part_path, peer_copy
from ._records import Record, records
from ._resolve import resolve

ENTRY_ERRORS = (ModelError, UnsupportedModel, OSError, ValueError)
"""What a broken entry may raise. It must not affect the other entries."""
_NAMED_AS_TYPED = (TEXT_OF, *(kind.field for kind in COMPANIONS))


@dataclass(frozen=True)
class Stored:
    """A model that was downloaded, registered or served on this machine."""

    name: str
    """A name that `remove` accepts. So does `locate`, if the model is ready."""
    size: int
    """Bytes on disk, including older revisions and derived files. From `remove`: the bytes that were freed."""
    path: Path
    in_part: bool = False
    """Whether only the layers for this machine's pipeline stage are stored."""
    ready: bool = True
    """Whether all its files are stored."""
    external: bool = False
    """Whether its source files belong to the user or to Ollama, and are never deleted."""
    kept: tuple[Path, ...] = ()
    """From `remove`: the files that stay, because another program downloaded them."""

    @property
    def state(self) -> State:
        return State.LAYERS if self.in_part else State.READY if self.ready else State.INCOMPLETE


@dataclass
class _Entry:
    manifest: Manifest
    hub_files: list[Path] = field(default_factory=list)
    listed: bool = False
    """Whether `hub_files` are listed. The cache also holds other programs' models, such as image encoders."""
    records: list[Record] = field(default_factory=list)
    q4: list[Record] = field(default_factory=list)
    """The folders of the four-bit copy."""


def stored() -> list[Stored]:
    """Return all stored models. A four-bit copy is listed separately."""
    found: list[Stored] = []
    for entry in sorted(_scan().values(), key=lambda each: (each.manifest.origin.value, each.manifest.name)):
        with suppress(*ENTRY_ERRORS):
            found += _describe(entry)
    return found


def find(name: str) -> Manifest | None:
    """Return the manifest of the model that `remove` would delete. Raises ModelError and UnsupportedModel."""
    entry = _match(name.removesuffix(Q4), _scan())
    return entry.manifest if entry else None


def remove(name: str) -> Stored:
    """Delete a model's main revision, dsdp's other downloads and derived files, or only its four-bit copy (NAME:q4).

    A user's or Ollama's model is unregistered, and keeps its own files. Raises ModelError if there is nothing to
    delete or a file cannot be deleted, and UnsupportedModel if several models match.
    """
    only_q4 = name.endswith(Q4)
    entry = _match(name.removesuffix(Q4), _scan())
    if entry is None and Path(name).expanduser().exists():
        raise ModelError(f"{name} is not managed by dsdp: delete it yourself")
    if entry is None or (only_q4 and not entry.q4):
        raise ModelError(f"{name} is not here; see `dsdp models`")
    paths = [each.path for each in entry.q4 + ([] if only_q4 else entry.records)]
    hub = parse_name(entry.manifest.name) if entry.hub_files and not only_q4 else None
    roots = [*paths, cache_folder(hub)] if hub else paths
    try:
        kept = _hub_files.foreign_files(hub, entry.hub_files) if hub else set()
        # A file with another hard link keeps its space.
        before = {file: size for file, size in _sizes(roots).items() if file.stat().st_nlink <= 1}
        if hub:
            _hub_files.delete(hub, set(entry.hub_files) - kept)
        for path in paths:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    except OSError as error:
        raise ModelError(f"cannot remove {name}: {error}") from error
    freed = sum(size for file, size in before.items() if not file.exists())
    return Stored(name, freed, roots[-1], external=entry.manifest.external and not only_q4, kept=tuple(sorted(kept)))


def _scan() -> dict[str, _Entry]:
    """Return every model that has files here, by canonical name."""
    entries: dict[str, _Entry] = {}
    for repository in hub_cache.repositories():
        with suppress(*ENTRY_ERRORS):
            entries |= {each.manifest.name: each for each in _scan_repository(repository)}
    # Tokenizers and companions come last: they are named as the user typed, so they must be matched with the others.
    for record in sorted(records(), key=lambda each: each.kind in _NAMED_AS_TYPED):
        name = record.model.removesuffix(Q4)
        hub = parse_name(name)
        entry = _lookup(name, entries) if hub or name.startswith(PREFIX) else entries.get(name)
        if hub and (hub.file or record.kind in _NAMED_AS_TYPED):
            with suppress(UnsupportedModel):
                entry = _match_hub(hub, entries)
        if entry is None and record.kind == HEAD.field:  # A user's model is listed by its path.
            entry = next((each for each in entries.values() if each.manifest.served_name == name), None)
        if entry is None:
            entry = entries[name] = _Entry(_manifest_of(name))
        if record.kind == COPY_OF and not entry.manifest.is_ready():
            entry.manifest = peer_copy(name) or entry.manifest
        (entry.q4 if record.model.endswith(Q4) else entry.records).append(record)
    return entries


def _scan_repository(repository: HubName) -> Iterator[_Entry]:
    models = hub_cache.cached_models(repository)
    files = _hub_files.files_by_model(repository)
    companions = {
        model: [file for kind in COMPANIONS for file in kind.candidates(model, files)]
        for model in hub_cache.model_files(files)
    }
    for companion in sorted(set().union(*companions.values())):
        users = [model for model in companions if companion in companions[model]]
        paths = files.pop(companion)
        if len(users) == 1:  # Quantizations share a companion, so it is removed with the last one.
            files[users[0]] += paths
    for file, paths in files.items():
        if HEAD_FILE.search(file):  # It was pulled without its model.
            models |= hub_cache.cached_models(HubName(repository.repository, file))
        path = models.get(file)
        manifest = Manifest(str(HubName(repository.repository, file)), Origin.HUB, path)
        unfinished = any(map(_hub_files.written_by_dsdp, paths)) and not manifest.is_ready()
        usable = path is not None and (hub_cache.is_generative(path) or is_embedding(path))
        yield _Entry(manifest, paths, unfinished or usable)


def _manifest_of(name: str) -> Manifest:
    """Return the manifest of a recorded model that is not in the hub's cache. Its source may be gone."""
    if parse_name(name):
        return Manifest(name, Origin.HUB, None)
    with suppress(*ENTRY_ERRORS):
        if (os.path.exists(name) or not os.path.isabs(name)) and (manifest := resolve(name)):
            return manifest
    if part_path(name).exists():
        return Manifest(name, Origin.PEERS, None)
    return Manifest(name, Origin.OLLAMA if name.startswith(PREFIX) else Origin.LOCAL, None)


def _match(name: str, entries: Mapping[str, _Entry]) -> _Entry | None:
    """Like `resolve`, but also find a model that is incomplete, or whose source is gone."""
    if (hub := parse_name(name)) and not Path(name).exists():
        return _match_hub(hub, entries) or entries.get(local_name(Path(name)))
    if name in entries:
        return entries[name]
    if name.startswith(PREFIX):
        return _lookup(name, entries)
    manifest = resolve(name)
    return entries.get(manifest.name if manifest else local_name(Path(name)))


def _lookup(name: str, entries: Mapping[str, _Entry]) -> _Entry | None:
    return next((entries[each] for each in spellings(name, entries)), None)


def _match_hub(name: HubName, entries: Mapping[str, _Entry]) -> _Entry | None:
    exact = _lookup(str(name), entries)
    if exact and (exact.listed or exact.records or any(path.suffix == ".safetensors" for path in exact.hub_files)):
        return exact
    repositories = spellings(name.repository, (key.partition(":")[0] for key in entries if ":" in key))
    prefix = f"{min(repositories, default=name.repository)}:"
    files = hub_cache.model_files(key.removeprefix(prefix) for key in entries if key.startswith(prefix))
    return entries[prefix + hub_cache.pick_gguf(name, files)] if hub_cache.matching_files(name.file, files) else exact


def _has_weights(part: Path) -> bool:
    """Return whether a partial download has more than the tokenizer and the headers of its weight files."""
    return not all(each.get("only_header") for each in read_metadata(part).get("held", {}).values())


def _describe(entry: _Entry) -> Iterator[Stored]:
    if not (entry.listed or entry.records or entry.q4):
        return
    manifest = entry.manifest
    ready = manifest.is_ready()
    in_part = not ready and any(each.kind == "part_of" and _has_weights(each.path) for each in entry.records)
    if entry.listed or entry.records:
        paths = [*(each.path for each in entry.records), *entry.hub_files]
        if manifest.path and manifest.path.is_file():
            paths += [path for kind in COMPANIONS for path in companions_of(kind, manifest.name, manifest.path)[:1]]
        sizes = _sizes(paths) | {file.path.resolve(): file.size for file in manifest.files()}
        yield Stored(manifest.name, sum(sizes.values()), manifest.path or paths[0], in_part, ready, manifest.external)
    if paths := [each.path for each in entry.q4]:
        yield Stored(manifest.name + Q4, sum(_sizes(paths).values()), paths[0], in_part, ready)


def _sizes(paths: Iterable[Path]) -> dict[Path, int]:
    """Return the bytes of each file in or among `paths`, by its real path. Holes in sparse files do not count."""
    sizes: dict[Path, int] = {}
    for path in paths:
        files = path.rglob("*") if path.is_dir() else [path]
        sizes |= {file.resolve(): file.stat().st_size for file in files if file.is_file()}
        for name, held in read_metadata(path).get("held", {}).items():
            if (file := (path / name).resolve()) in sizes:
                sizes[file] = sum(end - start for start, end in held["ranges"])
    return sizes
