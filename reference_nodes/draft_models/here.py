"""What of a model is on this machine, and which others share its vocabulary."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from pathlib import Path

from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.files.hf_files import read_json
from dsdpmodels.files.hub_cache import parse_name, snapshot
from dsdpmodels.files.models_store import PULLABLE, Q4, ModelFiles, locate, locate_some, locate_text
from dsdpmodels.files.models_store import judged as judged_files
from dsdpmodels.files.tokens import vocabulary
from dsdpmodels.shelf import stored
from reference_nodes.draft_models.families import family_of


def is_here(name: str) -> bool:
    """Whether a model can be loaded without fetching anything."""
    try:
        return bool(locate(name))
    except (ModelError, BackendError):
        return False


def is_of_the_hub(name: str) -> bool:
    """Whether a name that nothing here goes by may be one of the Hugging Face hub."""
    whole = name.removesuffix(Q4)
    return parse_name(whole) is not None and not Path(whole).exists()


def published(name: str) -> str:
    """By which name the hub has a model that may have another one here, and in four bits."""
    whole = name.removesuffix(Q4)
    if whole in PULLABLE:
        return PULLABLE[whole].hub.repository
    hub = parse_name(whole) if is_of_the_hub(whole) else None
    return whole if hub is None else str(hub)


def text_of(target: str) -> ModelFiles | None:
    """A model as far as it is here, its tokenizer at least; None: nothing of it is. Asks nobody."""
    whole = target.removesuffix(Q4)
    try:
        return locate_text(whole) if whole in PULLABLE else locate_some(whole)
    except (ModelError, BackendError):
        hub = parse_name(whole) if is_of_the_hub(whole) else None
        folder = None if hub is None or hub.file else snapshot(hub)
        if folder is None or not (folder / "tokenizer.json").is_file():
            return None
        return ModelFiles("hf", whole, folder)


def judged(text: ModelFiles) -> ModelFiles:
    """A model of which only the tokenizer and the configuration were fetched, with what they say of its engine."""
    if text.kind != "hf" or text.refusal or text.path is None:
        return text
    return judged_files(text)


def rows_of(text: ModelFiles | None) -> int:
    """Of a model's embedding; 0: not known."""
    if text is None or text.path is None:
        return 0
    config = read_json(text.path / "config.json")
    found = (config.get("text_config") or config).get("vocab_size")
    return found if type(found) is int else 0


def relatives(text: ModelFiles | None) -> Iterator[str]:
    """Models on this machine with the vocabulary of a target, itself among them."""
    if text is not None and text.path is not None:
        yield from _with_words(_digest(text.path))


def speaking(digest: bytes, name: str) -> str | None:
    """A model whose tokenizer stands in for that of a target whose files are on another machine alone; None: none does.

    :param digest: of the target's vocabulary, as its verifier announces it.
    :param name: of the target there: small members of its family are asked for at the hub.
    """
    family = family_of(name)
    alike = [member for member in (() if family is None else family.members) if member.same_words]
    members = [form.removesuffix(Q4) for member in alike for form in (member.name, member.gguf) if form]
    for known in [*PULLABLE, *_with_words(digest), *members]:
        try:
            path = locate_text(known).path
            if path is not None and _digest(path) == digest:
                return known
        except (ModelError, BackendError):
            continue  # the hub cannot be reached, or gives it to others only
    return None


def _with_words(digest: bytes) -> Iterator[str]:
    for model in stored():
        try:
            path = locate(model.name).path
            if path is not None and _digest(path) == digest:
                yield model.name
        except (ModelError, BackendError):
            continue  # only its tokenizer is here, or it is broken


@cache
def _digest(directory: Path) -> bytes:
    """Of a vocabulary. Raises UnsupportedModel."""
    return vocabulary(directory)[1]
