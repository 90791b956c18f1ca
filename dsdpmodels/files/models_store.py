"""Where models come from and where they lie: `pull` fetches, `locate` turns what a user typed into files.

Pulled models live in the data directory (or $DSDP_HOME) under models/, those of the Hugging Face hub in its cache.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from importlib import resources
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.disk import home
from dsdpmodels.files._builtin_models import write_rounded
from dsdpmodels.files._gguf.conversion_cache import FORMAT, build, is_pulled, open_gguf
from dsdpmodels.files._gguf.conversion_cache import read_metadata as mark_of
from dsdpmodels.files._gguf.reader import is_gguf
from dsdpmodels.files._hub.cache import ALIASES as SHORT
from dsdpmodels.files._hub.cache import Q4, as_requested, model_files, parse_name

from ._embedding import EmbeddingOnly, is_embedding
from ._families import BLOCK_ARCHITECTURES
from ._heads import HeadOnly, head_file
from ._model_name import ModelName
from ._store import PART_OF, PULLABLE, TEXT_OF, Manifest, Origin, find_part, peer_copy, resolve, resolve_hub
from .gguf_files import Progress
from .hf_files import own_architecture, read_json, refusal
from .hf_weights import check_folder, weight_files
from .ollama_models import PREFIX, ollama_file
from .scratch import Say, check_space, silent

if TYPE_CHECKING:
    from dsdpmodels.files._hub.download import PreDownloadCheck as Look

__all__ = [
    "FORMAT", "PULLABLE", "Q4", "SHIPPED", "ModelError", "ModelFiles", "home", "locate", "locate_text",
    "pull", "quiet",
]  # fmt: skip


@dataclass(frozen=True)
class ModelFiles:
    """A model as located."""

    kind: str
    """"llama": the own engine computes it; "gguf" and "hf": another engine has to, from a .gguf file or a Hugging Face
    directory; "draft": the own format of drafters; "tm-1"; "ngram"; "server": its address is in ``options``;
    "embedding" and "head": only from `locate_any`, and ``path`` may be a .gguf file"""
    name: str  # short name for people and announcements
    path: Path | None = None
    """its directory; None where the model has no files. Of a .gguf file: config.json and the tokenizer; weights (kind
    "llama") come when `read_weights` asks for them"""
    options: str = ""  # what stood behind the name and a colon, as in "tm-1:a=52429"; "q4"
    gguf: Path | None = None  # the .gguf file that the user named
    refusal: str = field(default="", compare=False)
    """why the own engine cannot compute a model of kind "gguf" or "hf\""""
    device: str = ""
    """of a target of kind "tm-1": milliseconds that it takes, as `dsdpmodels._testmodel.latency` reads them"""
    architecture: str = field(default="", compare=False)
    """of a model of kind "llama", as config.json names it; empty: nobody has looked"""

    @property
    def dense(self) -> bool:
        """Whether it is of kind "llama", and runs in the Llama forward pass instead of the block engine."""
        return self.kind == "llama" and self.architecture not in BLOCK_ARCHITECTURES

    @property
    def directory(self) -> Path:
        """`path`. Raises ModelError for a model without files."""
        if self.path is None:
            raise ModelError(f"{self.name} has no files")
        return self.path


SHIPPED = {"smollm2-draft": "smollm2-135m-draft"}


def quiet(stage: str, done: int, total: int) -> None:
    """A progress callback that shows nothing."""


def pull(name: str, progress: Progress = quiet, say: Say = silent, look: Look | None = None) -> ModelFiles:
    """Fetch the model `name` unless it is there already: one of `PULLABLE`, or ORG/NAME[:FILE] of the Hugging Face hub.

    `progress(stage, done, total)` is called with stages downloading (bytes), checking, reading, converting (tensors);
    `say(line)` before a download, with its size and the room there is; `look` as of `hub.fetch`.
    Raises ModelError: unknown name, download failed, wrong digest, disk full; UnsupportedModel.
    """
    parsed = ModelName.parse(name)
    name, hub = parsed.base, parsed.hub  # NAME:q4 is made of the whole model
    if name not in PULLABLE and hub is None:
        known = ", ".join(sorted(PULLABLE))
        text = f"no model {name!r} to pull; known: {known}, and ORG/NAME[:FILE] of the Hugging Face hub"
        raise ModelError(f"{text}. {parsed.pull_advice(_ollama_has(name))}".rstrip())
    for package in ("gguf", "tokenizers"):
        importlib.import_module(package)  # what converts the model is missed before the download
    if hub is not None:
        from dsdpmodels.files._hub.download import accept_all as unseen
        from dsdpmodels.files._hub.download import fetch

        fetch(hub, progress, say, look or unseen)
        return locate_any(name)
    source = PULLABLE[name]
    target = home() / "models" / source.directory
    if not is_pulled(target, source.sha256):
        try:
            _fetch(name, target, progress, say)
        except OSError as error:
            raise ModelError(f"pulling {name} into {target.parent} failed: {error}") from error
    return ModelFiles("llama", name, target)


def _fetch(name: str, target: Path, progress: Progress, say: Say) -> None:
    from filelock import FileLock

    from dsdpmodels.files._hub.download import part_in
    from dsdpmodels.files._hub.download import partial_size as size_there
    from dsdpmodels.files._hub.download import temporary_download as borrowed

    source = PULLABLE[name]
    downloads = home() / "downloads"
    downloads.mkdir(parents=True, exist_ok=True)
    with FileLock(downloads / f"{source.directory}.lock"):
        if is_pulled(target, source.sha256):
            return  # by another process, while this one waited
        check_space(name, source.needs - size_there(part_in(downloads, source.weights)), downloads, say=say)
        with borrowed(source.hub, source.commit, source.weights, downloads, progress) as weights:
            text = _shipped(source.directory)
            build(target, source.sha256, lambda work: write_rounded(weights, text, work, progress))


def _shipped(directory: str) -> Path:
    """A model's folder in this package: of a model to pull all but the weights."""
    return Path(str(resources.files("dsdpmodels.shipped"))) / directory


def locate(name_or_path: str) -> ModelFiles:
    """The files behind "smollm2", "smollm2-draft", "tm-1[:options][@device]", "ngram[:options]", a directory, a
    .gguf file, ORG/NAME[:FILE] in the cache of the Hugging Face hub, ollama:NAME[:TAG], or the name under which
    this machine has served a directory or a .gguf file.

    Raises ModelError and UnsupportedModel saying what to do.
    """
    if name_or_path.endswith(Q4):
        whole = locate(name_or_path.removesuffix(Q4))
        if whole.kind != "llama":
            why = whole.refusal or f"{whole.name} is not one"
            raise ModelError(
                f"{name_or_path} cannot be quantized to 4 bits: :q4 needs a model with weights "
                f"that the built-in engine can run; {why}"
            )
        return replace(whole, name=whole.name + Q4, options="q4")
    base, _, options = name_or_path.partition(":")
    if base in ("http", "https"):
        if "@" in urlsplit(name_or_path).netloc:  # The URL is the model's name, which status and logs show.
            raise ModelError("a draft server's URL must not contain a user or password; set $DSDP_DRAFT_KEY instead")
        return ModelFiles("server", name_or_path.partition("//")[2], None, name_or_path)
    if base.partition("@")[0] == "tm-1":
        named, _, device = name_or_path.partition("@")
        return ModelFiles("tm-1", "tm-1", None, named.partition(":")[2], device=device)
    if base == "ngram":
        return ModelFiles(base, base, None, options)
    if name_or_path in SHIPPED:
        target = _shipped(SHIPPED[name_or_path])
        if not (target / "config.json").is_file():
            raise ModelError(f"{target} is missing: this installation ships without the draft model; reinstall dsdp")
        return ModelFiles("draft", name_or_path, target)
    path = Path(name_or_path).expanduser()
    if (manifest := resolve(name_or_path)) is not None:
        path = manifest.path or path
        if manifest.origin is not Origin.LOCAL or is_gguf(path) or (path / "config.json").is_file():
            return _open(manifest)
    known = ", ".join([*sorted(PULLABLE), *SHORT])
    what = "has no config.json" if path.is_dir() else "is neither a known model nor an existing path"
    if ggufs := model_files(file.name for file in path.glob("[!.]*.gguf")) if path.is_dir() else []:  # as in LM Studio
        first = path / ggufs[0]
        raise ModelError(f"{name_or_path!r} is a folder with {len(ggufs)} .gguf file(s): choose one, such as {first}")
    if _ollama_has(name_or_path):
        raise ModelError(f"{name_or_path!r} {what}. Ollama has a model of that name here: give {PREFIX}{name_or_path}")
    advice = "" if path.exists() else ModelName.parse(name_or_path).pull_advice()
    raise ModelError(
        f"{name_or_path!r} {what}. Give one of: {known}; ORG/NAME of the Hugging Face hub; {PREFIX}NAME for a model "
        "that Ollama has pulled; a .gguf file; or a folder with config.json, *.safetensors and tokenizer.json. "
        f"For drafts there are also {', '.join(sorted(SHIPPED))} and ngram" + (advice and f". {advice}")
    )


def locate_any(name: str) -> ModelFiles:
    """Like `locate`, but also accept an embedding model or a draft head."""
    try:
        return locate(name)
    except (EmbeddingOnly, HeadOnly) as error:
        if (manifest := resolve(name)) is None:
            raise
        return ModelFiles("head" if isinstance(error, HeadOnly) else "embedding", manifest.served_name, manifest.path)


def _ollama_has(name: str) -> bool:
    try:
        return ollama_file(name).is_file()
    except (ModelError, UnsupportedModel, OSError):
        return False


def locate_some(name: str) -> ModelFiles:
    """`locate` for those who need no more than some layers of a model, or its configuration."""
    try:
        return locate(name)
    except (ModelError, UnsupportedModel):
        if (found := locate_layers(name)) is None:
            raise
        return found


def locate_layers(name: str) -> ModelFiles | None:
    """A model of which some layers or the headers came from the hub or from peers; None: it is no such model."""
    whole = name.removesuffix(Q4)
    folder = None if whole in PULLABLE or Path(name).expanduser().exists() else find_part(whole, PART_OF)
    if folder is None:
        return None
    mark = mark_of(folder)
    served = as_requested(mark["part_of"], whole)
    if first := mark.get("first"):
        files = judged(ModelFiles("gguf", served, folder, gguf=folder / first), mark.get("refusal", ""))
    else:
        files = _files(folder, served)
    return replace(files, name=files.name + Q4, options="q4") if name.endswith(Q4) else files


def _open(manifest: Manifest) -> ModelFiles:
    """Read a model's configuration. Raises ModelError if it is not downloaded, and UnsupportedModel."""
    name = manifest.name
    path = manifest.path
    if manifest.origin is Origin.DATA_DIRECTORY:
        if path is None:
            raise ModelError(f"model {name} is not in {home() / 'models'}: run `dsdp pull {name}`")
        return ModelFiles("llama", name, path)
    if path is None:
        raise ModelError(f"{name} is neither a path nor in the Hugging Face cache: run `dsdp pull {name}`")
    if manifest.origin is Origin.HUB and path.is_dir() and not weight_files(path):
        raise ModelError(f"only the tokenizer of {name} is downloaded: run `dsdp pull {name}`")
    if whole := mark_of(path).get("part_of"):
        raise ModelError(f"{path} has only some layers of {whole}: use {whole} instead")
    return _files(path, manifest.served_name)


def locate_text(name: str, progress: Progress = quiet, *, foreign: bool = False) -> ModelFiles:
    """`locate` for those who need a model's tokenizer only, as clients do: where the model is not here, that is enough.

    The tokenizer of smollm2 ships with this package, that of ORG/NAME[:FILE] is fetched without the weights. `foreign`:
    the name is another machine's, and never means a path on this one. Raises ModelError and UnsupportedModel.
    """
    if name.endswith(Q4):
        whole = locate_text(name.removesuffix(Q4), progress, foreign=foreign)
        return locate(name) if whole.path is None else replace(whole, name=whole.name + Q4, options="q4")
    hub = parse_name(name)
    if foreign and hub is None and name not in PULLABLE and not name.startswith((PREFIX, "tm-1")):
        if found := _text_from_peers(name, progress):
            return found
        raise ModelError(
            f"{name!r} came from another machine and is not a model name that every machine can "
            "resolve, such as ORG/NAME on the Hugging Face hub"
        )
    try:
        return _open(resolve_hub(hub)) if foreign and hub is not None else locate(name)
    except (ModelError, UnsupportedModel):
        if name in PULLABLE:
            return ModelFiles("llama", name, _shipped(PULLABLE[name].directory))
        if hub is None and (found := _text_from_peers(name, progress)):
            return found
        if hub is None or (Path(name).exists() and not foreign):
            raise
    if (some := locate_layers(str(hub))) is not None:
        return some
    from dsdpmodels.files._hub.download import fetch_text

    from . import _peers

    folder = fetch_text(hub, home() / "models", progress, lambda: _peers.fetch_text(str(hub), progress))
    return ModelFiles("hf", str(hub), folder)


def _text_from_peers(name: str, progress: Progress) -> ModelFiles | None:
    """Return the tokenizer of another machine's own model, with the headers if this machine may have the weights."""
    from . import _peers

    if copy := peer_copy(name):
        return _open(copy)
    if not find_part(name, TEXT_OF):
        _peers.fetch_headers(name, progress)
        if find_part(name, PART_OF):
            return locate_layers(name)
        _peers.fetch_text(name, progress)
    folder = find_part(name, TEXT_OF)
    return folder and ModelFiles("hf", name, folder)


def meant(text: str, names: Iterable[str]) -> str | None:
    """The one of these models, called as `locate` calls them, that a user means by `text`; None: there is none, or
    several are.
    """
    found = ModelName.parse(text).matches(names)
    return found[0] if len(found) == 1 else None


def _files(path: Path, name: str) -> ModelFiles:
    """A directory with config.json, or a .gguf file."""
    if is_gguf(path):
        try:
            directory, why = open_gguf(path, home() / "models")
        except UnsupportedModel as error:
            if is_embedding(path):
                raise EmbeddingOnly(name) from error
            raise
        return judged(ModelFiles("gguf", name, directory, gguf=path), why)
    if head := head_file(path):
        raise HeadOnly(name, head)
    if is_embedding(path):
        raise EmbeddingOnly(name)
    if "dsdp_draft" in read_json(path / "config.json"):
        return ModelFiles("draft", name, path)
    files = judged(ModelFiles("hf", name, path))
    check_folder(path, own=not files.refusal)
    return files


def judged(files: ModelFiles, refused: str = "") -> ModelFiles:
    """A model of kind "gguf" or "hf", of kind "llama" where the own engine computes it. `refused`: why it does not, as
    far as that is known.
    """
    assert files.path is not None
    if why := refused or refusal(files.path):
        return replace(files, refusal=why)
    return replace(files, kind="llama", architecture=own_architecture(files.path))
