"""Look up which of a model's files are on this machine, and which other models share its vocabulary.

Most lookups need only a model's tokenizer and configuration, so they work before its weights are downloaded.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path

from dsdpmodels._model_info import stored
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.files._hub.cache import parse_name
from dsdpmodels.files._hub.download import cached_tokenizer
from dsdpmodels.files._store import TEXT_OF, find_part
from dsdpmodels.files.hf_files import read_json
from dsdpmodels.files.models_store import PULLABLE, Q4, ModelFiles, locate, locate_some
from dsdpmodels.files.models_store import judged as judged_files
from dsdpmodels.files.models_store import locate_text as locate_tokenizer
from dsdpmodels.files.tokens import vocabulary
from reference_nodes.draft_models.families import family_of


def is_here(name: str) -> bool:
    """Return whether a model can be loaded without downloading anything."""
    try:
        return bool(locate(name))
    except (ModelError, BackendError):
        return False


def is_hub_name(name: str) -> bool:
    """Return whether ``name`` has the form of a Hugging Face repository and is not a local path."""
    base_name = name.removesuffix(Q4)
    return parse_name(base_name) is not None and not Path(base_name).exists()


def canonical_name(name: str) -> str:
    """Return a model's Hugging Face name, resolving local aliases and dropping the ``:q4`` suffix."""
    base_name = name.removesuffix(Q4)
    if base_name in PULLABLE:  # a short alias, such as smollm2
        return PULLABLE[base_name].hub.repository
    hub = parse_name(base_name) if is_hub_name(base_name) else None
    return base_name if hub is None else str(hub)


def text_of(target: str) -> ModelFiles | None:
    """Return a model's local files, which may be only its tokenizer and configuration, or None. Works offline."""
    base_name = target.removesuffix(Q4)
    try:
        return locate_tokenizer(base_name) if base_name in PULLABLE else locate_some(base_name)
    except (ModelError, BackendError):
        hub = parse_name(base_name) if is_hub_name(base_name) else None
        folder = (hub and cached_tokenizer(hub)) or find_part(base_name, TEXT_OF)
        return None if folder is None else ModelFiles("hf", base_name, folder)


def judged(text: ModelFiles) -> ModelFiles:
    """Return the model's files, marked with whether the built-in engine supports it, or why not.

    This is decided from the configuration, for a model whose weights have not been downloaded.
    """
    if text.kind != "hf" or text.refusal or text.path is None:
        return text
    return judged_files(text)


def embedding_rows(text: ModelFiles | None) -> int:
    """Return the number of rows in a model's embedding, or 0 if unknown."""
    if text is None or text.path is None:
        return 0
    config = read_json(text.path / "config.json")
    found = (config.get("text_config") or config).get("vocab_size")
    return found if type(found) is int else 0


def models_sharing_vocabulary(text: ModelFiles | None) -> Iterator[str]:
    """Yield the names of local models with the target's vocabulary, including the target itself."""
    if text is not None and text.path is not None:
        yield from _models_with_vocabulary(_digest(text.path))


def speaking(digest: bytes, name: str) -> str | None:
    """Return the name of a model whose tokenizer can replace that of a remote target, or None if there is none.

    :param digest: the digest of the target's vocabulary, as announced by its verifier.
    :param name: the target's name. Tokenizers of small models in its family may be downloaded from Hugging Face.
    """
    family = family_of(name)
    same_vocabulary = [member for member in (() if family is None else family.members) if member.same_words]
    members = [
        variant.removesuffix(Q4) for member in same_vocabulary for variant in (member.name, member.gguf) if variant
    ]
    for known in [*PULLABLE, *_models_with_vocabulary(digest), *members]:
        try:
            path = locate_tokenizer(known).path
            if path is not None and _digest(path) == digest:
                return known
        except (ModelError, BackendError):
            continue  # Hugging Face is unreachable, or the model is gated
    return None


def _models_with_vocabulary(digest: bytes) -> Iterator[str]:
    for model in stored():
        # Draft models are sent to guests' browsers, so registering a folder must not make it one.
        if not model.ready or (model.external and model.path.is_dir()):
            continue
        try:
            path = locate(model.name).path
            if path is not None and _digest(path) == digest:
                yield model.name
        except (ModelError, BackendError, OSError):
            continue  # its files are damaged


@cache
def _digest(directory: Path) -> bytes:
    """Return the digest of the vocabulary in ``directory``. Raises UnsupportedModel."""
    return vocabulary(directory)[1]
