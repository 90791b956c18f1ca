"""List, describe and remove the models that are stored on this machine.

Models are in the Hugging Face cache (`hub`) or in dsdp's data directory. The latter holds the downloads of models with
short names (`PULLABLE`) and folders derived from other models, whose JSON metadata (*mark*) names their source.
"""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from .base import BackendError, ModelError
from .choice import choose, served_by
from .compute import Compute
from .files._context import max_context_of
from .files.converted import MARK, mark_of
from .files.gguf_reader import parts_of
from .files.hf_weights import contents
from .files.hub_cache import HubName, cache_folder, cached_model, cached_names, parse_name
from .files.hub_layers import holes
from .files.models_store import PULLABLE, Q4, ModelFiles, home, is_pulled
from .files.safetensors_files import read_json
from .files.served import path_of
from .files.tokens import Text, vocabulary_of


@dataclass(frozen=True)
class Stored:
    """A model that was downloaded, or converted from a user's file."""

    name: str
    """A name that `locate` accepts."""
    size: int
    """Bytes on disk, including derived files. For a user's own file, only the derived files count."""
    path: Path
    in_part: bool = False
    """Whether only the layers for this machine's pipeline stage are stored."""


def stored() -> list[Stored]:
    """Return all models that `remove` can delete."""
    made = _joined(_converted())
    hub = []
    for name in cached_names():
        path = cached_model(name)
        assert path is not None
        mine = [model for model in made if model.name in (str(path), str(name))]
        made = [model for model in made if model not in mine]
        some = any(model.in_part for model in mine) and not any(path.glob("*.safetensors"))
        hub.append(Stored(str(name), size_of(path) + sum(model.size for model in mine), path, some))
    return [*_joined([*_pulled(), *made]), *hub]


def _joined(models: Iterable[Stored]) -> list[Stored]:
    """Merge entries with the same name, because one .gguf file may have several derived folders."""
    found: dict[str, Stored] = {}
    for model in models:
        before = found.get(model.name)
        if before is not None:
            model = replace(before, size=before.size + model.size, in_part=before.in_part or model.in_part)
        found[model.name] = model
    return list(found.values())


def _pulled() -> Iterator[Stored]:
    for name, source in sorted(PULLABLE.items()):
        folder = home() / "models" / source.directory
        if is_pulled(folder, source.sha256):
            yield Stored(name, size_of(folder), folder)


def _converted() -> Iterator[Stored]:
    """Yield the derived folders: GGUF conversions, packed weights, tokenizer-only downloads and partial downloads."""
    for path in sorted((home() / "models").glob(f"*/{MARK}")):
        mark = mark_of(path.parent)
        if source := mark.get("gguf") or mark.get("text_of") or mark.get("packed_of") or mark.get("part_of"):
            yield Stored(str(source), size_of(path.parent), path.parent, "part_of" in mark)


def size_of(path: Path) -> int:
    """Return the bytes of a file and its other shards, or of all files in a folder.

    Follows links, and excludes the parts of sparse files that were never downloaded.
    """
    files = parts_of(path) if path.is_file() else path.rglob("*")
    return sum(file.stat().st_size for file in files if file.is_file()) - holes(path)


def about(files: ModelFiles, compute: Compute) -> dict[str, Any]:
    """Return a summary of a model for users. Raises UnsupportedModel.

    If the model cannot be served, `engine` is None and `why` says what to do.
    """
    if files.path is None:
        return {"model": files.name, "kind": files.kind, "vocabulary": vocabulary_of(files)[0]}
    config = read_json(files.path / "config.json")
    weights = Counter(mark_of(files.path).get("contents") or contents(files.path))
    found: dict[str, Any] = {
        "model": files.name,
        "path": str(files.gguf or files.path),
        "bytes": size_of(files.gguf or files.path),
        "architecture": next(iter(config.get("architectures") or ()), config.get("model_type")),
        "parameters": weights.total(),
        "precision": dict(weights.most_common()),
        "context": max_context_of(files.path),
    }
    if files.kind != "draft":
        size, digest = vocabulary_of(files)
        text = Text(files.path)
        found |= {
            "vocabulary": size, "vocabulary_digest": digest.hex(), "stop_tokens": list(text.eos_ids),
            "chat_template": text.chats,
        }  # fmt: skip
    try:
        choice, (position, session) = choose(files, compute), served_by(files, compute).state_bytes(files)
        state = {"bytes_per_position": position, "bytes_per_session": session}
        return found | {"engine": choice.engine, "why": choice.why, "on_gpu": choice.on_gpu} | state
    except (BackendError, ModelError) as error:
        return found | {"engine": None, "why": str(error)}


def remove(name: str) -> Stored:
    """Delete a downloaded model and its four-bit copy, only that copy (NAME:q4), or what was derived from a .gguf file.

    Never deletes a user's own files. Raises ModelError if there is nothing to delete.
    """
    whole = name.removesuffix(Q4)
    path = Path(whole).expanduser()
    hub = None if path.exists() else parse_name(whole)
    cached = None if hub is None else cached_model(hub)
    spellings = {whole, str(path.absolute())}
    if hub is not None:
        spellings |= {str(hub), f"{hub.repository}:{cached.name}"} if cached else {str(hub)}
    elif not path.exists() and whole not in PULLABLE and (own := path_of(whole)):
        spellings.add(str(path := own))
    wanted = {each + Q4 for each in spellings} | (spellings if name == whole else set())
    gone = [model for model in [*_pulled(), *_converted()] if model.name in wanted]
    for model in gone:
        shutil.rmtree(model.path)
    if hub is not None and cached is not None and name == whole:
        gone.append(Stored(name, size_of(cached), cached))
        _remove_from_cache(hub, cached)
    if not gone:
        what = (
            "is not managed by dsdp: delete it yourself"
            if path.exists() and name == whole
            else "is not here; see `dsdp models`"
        )
        raise ModelError(f"{name} {what}")
    return Stored(name, sum(model.size for model in gone), gone[-1].path)


def _remove_from_cache(name: HubName, path: Path) -> None:
    """Delete a whole repository or one of its .gguf files from the hub cache, along with derived files."""
    for model in _converted():
        if Path(model.name) == path.absolute():
            shutil.rmtree(model.path)
    if path.suffix != ".gguf":
        return shutil.rmtree(cache_folder(name))
    for part in parts_of(path):
        blob = part.resolve()
        part.unlink(missing_ok=True)
        links = [link for link in cache_folder(name).glob("snapshots/**/*") if link.is_symlink()]
        if cache_folder(name) in blob.parents and all(link.resolve() != blob for link in links):
            blob.unlink(missing_ok=True)
    if not any(cache_folder(name).glob("snapshots/**/*.*")):
        shutil.rmtree(cache_folder(name))
