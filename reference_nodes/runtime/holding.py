"""From a model's name and some of its layers to what a node of a group needs: an executor that runs them, and what they
are to others.

Everything here reads files and may take seconds: call it in a worker thread.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, replace

from dsdpmodels.base import ModelError, TargetBackend, promises_bits
from dsdpmodels.compute import Compute
from dsdpmodels.files._revision import weights_id
from dsdpmodels.files.models_store import ModelFiles, locate_some
from dsdpmodels.files.tokens import vocabulary_of
from dsdpmodels.loading import layers_of, load_head, load_stage
from dsdpmodels.parts import Held, TakesHelp
from dsdproto.registry import Role
from dsdproto.roles.layout import Layout
from dsdproto.roles.stage import Stage, said
from dsdproto.roles.verifier._assistant import Assistant
from dsdproto.roles.verifier._pipeline import Pipeline, PipelineConfig
from dsdproto.wire.messages import ModelOffer
from reference_nodes.runtime.offers import INLINE, LoadedTarget, Say, engines_of, offer_of, short
from reference_nodes.runtime.parted import HeadExecutor, StageExecutor

_RANGE = re.compile(r"(\d{0,5}):(\d{0,5})")


def part_of(files: ModelFiles, text: str) -> range:
    """The layers that "12:24" means, of which the last one is left out; without a number, from the first or up to the
    last one.

    Raises ModelError.
    """
    total, found = layers_of(files), _RANGE.fullmatch(text)
    if found is None:
        raise ModelError(f"{text!r} are no layers; 0:{total // 2} are the first {total // 2} of {files.name}")
    part = range(int(found[1] or 0), int(found[2] or total))
    if not part or part.stop > total:
        raise ModelError(f"{files.name} has layers 0:{total}, and {text} are not among them")
    if len(part) == total:
        raise ModelError(f"{text} are all layers of {files.name}: leave out --layers")
    return part


@dataclass(frozen=True, slots=True)
class LoadedStage:
    files: ModelFiles
    executor: StageExecutor
    offer: ModelOffer


@dataclass(frozen=True, slots=True)
class LoadedHead:
    """The first layers of a target, which becomes a whole one once others compute the rest."""

    files: ModelFiles
    executor: HeadExecutor
    own: ModelOffer
    """its layers, as a stage would offer them"""
    layers: int
    """of the whole target"""
    plan: ModelOffer
    """of the whole target, without its numeric profile"""

    def whole(self, layout: Layout) -> tuple[TargetBackend, ModelOffer]:
        """The target, and what its verifier says of it from now on. Raises ModelError."""
        assert self.own.layers is not None
        others = layout.digests[self.own.layers[1] :]
        backend = self.executor.assemble(others, len(layout.parts), layout.slots, layout.max_context)
        return backend, offer_of(self.files, backend, self.executor.grammars)


def load_some(name: str, layers: str, say: Say, compute: Compute) -> LoadedHead | LoadedStage:
    """Some layers of the target behind ``name``: a head if the first one is among them.

    Raises ModelError or BackendError, both saying what to do.
    """
    files = locate_some(name)
    part, inline = part_of(files, layers), files.kind in INLINE
    say(f"loading {said(part.start, part.stop)} of {files.name}")
    if part.start:
        stage = load_stage(files, part, compute, say)
        return LoadedStage(files, StageExecutor(stage, inline=inline), _held(files, stage.held))
    head = load_head(files, part.stop, compute, say)
    own, executor = _held(files, head.held), HeadExecutor(head, inline=inline, grammars=engines_of(files))
    plan = replace(own, role=int(Role.VERIFIER), profile=None, profile_text=None, layers=None, digests=None, slots=None)
    return LoadedHead(files, executor, own, head.held.total, plan)


def pipeline_of(target: LoadedTarget, open_channel: Callable[[int], int]) -> Pipeline:
    """By which stages help a whole target with long prompts, where they can."""
    found = target.backend.all_layers() if isinstance(target.backend, TakesHelp) else None
    if found is None:
        return Pipeline()
    # The digests of all layers are known here, so the files, which may take a minute to read, need not be named.
    own = _held(target.files, found[0], named=False)
    profile = target.offer.profile if promises_bits(target.offer.profile_text or "") else None
    return Pipeline(PipelineConfig(own, *found[1:], open_channel, profile))


def assistant_of(target: LoadedTarget) -> Assistant:
    """Return the part of a verifier that helps others with their prefill, where its engine can."""
    if (stage := target.executor.stage) is None:
        return Assistant()
    offer = _held(target.files, stage.backend.held, named=False)
    return Assistant(Stage((replace(offer, name=target.offer.name),)))


def _held(files: ModelFiles, held: Held, named: bool = True) -> ModelOffer:
    size, digest = vocabulary_of(files)
    return ModelOffer(
        role=int(Role.STAGE),
        name=short(held.name),
        vocabulary_size=size,
        vocabulary_digest=digest,
        max_context=held.max_context,
        # It is not in the text, which a head of version 0.3.0 compares as a whole.
        profile=weights_id(files) if named else None,
        profile_text=held.text,
        layers=(held.part.start, held.part.stop),
        digests=b"".join(held.digests),
        slots=held.slots,
    )
