"""Locate or download models for CLI commands, with a progress bar on stderr."""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING

from dsdproto.registry import Role
from reference_nodes.display.progress import Progress, say

if TYPE_CHECKING:
    from dsdpmodels.compute import Compute
    from dsdpmodels.files.models_store import ModelFiles
    from reference_nodes.text.vocabulary import Vocabulary


def _progress_for(name: str) -> Progress:
    """The store announces downloads of weights, with their size, but not the small files that it needs first."""
    return Progress(subject=f"the tokenizer and configuration of {name}")


def ensure_model(
    name: str,
    *,
    text_only: bool = False,
    compute: Compute | None = None,
    option: str = "--model",
    in_part: bool = False,
) -> ModelFiles:
    """Call :func:`dsdpmodels._download.obtain` with a progress bar, and return the model's files.

    Raises ModelError and UnsupportedModel.
    """
    from dsdpmodels._download import obtain
    from dsdpmodels._memory_check import DEFAULT

    progress = _progress_for(name)
    try:
        settings, report = compute or DEFAULT, progress.say
        return obtain(name, progress, report, text_only=text_only, compute=settings, option=option, in_part=in_part)
    finally:
        progress.finish()


def ensure_layers(
    name: str, layers: str | None = None, compute: Compute | None = None, *, pooled: bool = False
) -> ModelFiles:
    """Like :func:`ensure_model`, for a node that runs only some layers of a target, ``pooled`` or in a pipeline.

    ``layers`` has the syntax of ``--layers``. For a Hugging Face model that is not on disk, only those layers' tensors
    are downloaded. None means that the layers are not chosen yet, so only the file headers are needed.

    Raises ModelError and UnsupportedModel.
    """
    from dsdpmodels._download import obtain_layers
    from dsdpmodels._memory_check import DEFAULT
    from reference_nodes.runtime.stage_loading import parse_layer_range

    progress = _progress_for(name)
    try:
        return obtain_layers(
            name,
            lambda files: None if layers is None else parse_layer_range(files, layers, pooled),
            progress,
            progress.say,
            compute or DEFAULT,
            pooled=pooled,
        )
    finally:
        progress.finish()


def read_vocabulary(name: str, *, served: bytes | None = None) -> Vocabulary:
    """Load a :class:`~reference_nodes.text.vocabulary.Vocabulary`, with a progress bar for any download."""
    from reference_nodes.text.vocabulary import Vocabulary

    progress = _progress_for(name)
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
    pooled: bool = False,
) -> None:
    """Download everything that a node with these roles loads. A drafter usually needs only the target's tokenizer.

    `layers` selects some of the target's layers; the code that loads them checks that they fit in memory.

    Raises ModelError and UnsupportedModel, including when the models do not fit in memory together.
    """
    from dsdpmodels._memory_check import check_memory, estimate_from_headers

    estimates, shares_tensors, needs_target_weights = [], False, Role.VERIFIER in roles or Role.STAGE in roles
    if Role.DRAFTER in roles and draft_model is not None:
        files = ensure_model(draft_model, compute=compute, option="--draft-model")
        estimates.append(estimate_from_headers(files, draft_model, "--draft-model", compute))
        shares_tensors = files.kind == "draft"  # This kind shares tensors with its target.
        needs_target_weights = needs_target_weights or shares_tensors
    if model is not None and layers is not None and not shares_tensors:
        ensure_layers(model, layers, compute, pooled=pooled)
    elif model is not None and (needs_target_weights or Role.DRAFTER in roles):
        files = ensure_model(model, text_only=not needs_target_weights, compute=compute, in_part=layers is not None)
        estimates += (
            [estimate_from_headers(files, model, compute=compute)] if needs_target_weights and layers is None else []
        )
    check_memory(estimates, say)
