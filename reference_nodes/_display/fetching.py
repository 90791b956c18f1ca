"""Models for commands: found here or fetched, with a bar on stderr."""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING

from dsdproto.registry import Role
from reference_nodes._display.progress import Progress, say

if TYPE_CHECKING:
    from dsdpmodels.compute import Compute
    from dsdpmodels.files.models_store import ModelFiles
    from reference_nodes.text.vocabulary import Vocabulary


def ensure_model(
    name: str,
    *,
    text_only: bool = False,
    compute: Compute | None = None,
    option: str = "--model",
    in_part: bool = False,
) -> ModelFiles:
    """What :func:`dsdpmodels.obtaining.obtain` gives, and whoever waits sees how far it is.

    Raises ModelError and UnsupportedModel.
    """
    from dsdpmodels.obtaining import obtain
    from dsdpmodels.room import DEFAULT

    progress = Progress()
    try:
        asked = compute or DEFAULT
        return obtain(name, progress, say, text_only=text_only, compute=asked, option=option, in_part=in_part)
    finally:
        progress.finish()


def ensure_layers(name: str, layers: str | None = None, compute: Compute | None = None) -> ModelFiles:
    """The same for whoever computes some layers of a target, as ``--layers`` has them: of a model of the hub that is
    not here, their tensors alone are fetched. None: they are yet to be chosen, for which the headers are enough.

    Raises ModelError and UnsupportedModel.
    """
    from dsdpmodels.obtaining import obtain_layers
    from dsdpmodels.room import DEFAULT
    from reference_nodes.runtime.holding import part_of

    progress = Progress()
    try:
        return obtain_layers(
            name, lambda files: None if layers is None else part_of(files, layers), progress, say, compute or DEFAULT
        )
    finally:
        progress.finish()


def read_vocabulary(name: str, *, served: bytes | None = None) -> Vocabulary:
    """A :class:`~reference_nodes.text.vocabulary.Vocabulary`; whoever waits for its files sees how far they are."""
    from reference_nodes.text.vocabulary import Vocabulary

    progress = Progress()
    try:
        return Vocabulary(name, served=served, progress=progress)
    finally:
        progress.finish()


def ensure_models(
    roles: Container[Role],
    model: str | None,
    draft_model: str | None,
    compute: Compute,
    *,
    layers: str | None = None,
) -> None:
    """All that a node with these roles loads. A mere drafter needs of its target no more than the tokenizer. `layers`:
    those of the target that are loaded, if not all; whoever does that looks whether there is memory for them.

    Raises ModelError and UnsupportedModel, also where this machine cannot hold them all at once.
    """
    from dsdpmodels.room import check_room, wanted

    loaded, shared, whole = [], False, Role.VERIFIER in roles or Role.STAGE in roles
    if Role.DRAFTER in roles and draft_model is not None:
        files = ensure_model(draft_model, compute=compute, option="--draft-model")
        loaded.append(wanted(files, draft_model, "--draft-model", compute))
        shared = files.kind == "draft"  # which shares tensors with its target
        whole = whole or shared
    if model is not None and layers is not None and not shared:
        ensure_layers(model, layers, compute)
    elif model is not None and (whole or Role.DRAFTER in roles):
        files = ensure_model(model, text_only=not whole, compute=compute, in_part=layers is not None)
        loaded += [wanted(files, model, compute=compute)] if whole and layers is None else []
    check_room(loaded, say)
