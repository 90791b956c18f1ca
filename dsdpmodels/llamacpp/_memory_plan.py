"""Divide memory among a model's weights, its shared context, and the other models of its node.

In order of priority: a short context, the weights, an agent's context, the draft model, a full context, snapshots, and
cells for more users.
"""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from dsdpmodels import memory
from dsdpmodels._memory_account import COMPUTE_BUFFER_BYTES, MIN_CONTEXT, LayerSize, ModelSize, margin_of
from dsdpmodels.base import BackendError, UnsupportedModel
from dsdpmodels.compute import CONTEXT, Compute
from dsdpmodels.files._heads import HeadFile, HeadKind

from ._fit import FitRequest, fit
from ._footprint import (
    MAX_SAVED_STATES,
    MIN_SAVED_STATES,
    PREFERRED_SESSIONS,
    SEPARATE_CACHE_FAMILIES,
    Footprint,
    estimate,
)
from ._placement import Placement, Weights
from ._shape import MAX_LEAVES, SharedShape
from ._shared import SwapSpace
from .devices import Device, free_bytes_of
from .model import Context, Model
from .sessions import STEP

DRAFTER_BYTES = 1 << 30
"""What a target leaves for a draft model that is not chosen yet."""
MIXTURE_CACHE_BYTES = 3 << 28
"""The cache for which a mixture's experts move to the CPU. That costs little, since a token reads few of them."""
MIN_CELLS = 2 * STEP
USEFUL_CELLS = 16384
"""Enough for an agent's prompt, or for many short requests."""
MAX_SWAP_BYTES = 8 << 30
"""System memory for swapped-out sessions, as with llama-server."""
log = logging.getLogger("dsdp.models")


@dataclass(frozen=True, slots=True)
class Demand:
    """What a model is loaded for."""

    compute: Compute
    cache_tokens: int | None
    max_context: int
    is_target: bool
    head: bool = False
    """Whether its embedded draft head is loaded."""
    encoder_bytes: int = 0
    """GPU memory for the target's image encoder, which starts later in another process."""
    head_file: HeadFile | None = None
    pooled: bool = False
    """Whether it is a part of a pool, whose machines must agree on everything but the cells."""

    @classmethod
    def of_target(cls, compute: Compute, head: bool = False, encoder_bytes: int = 0) -> Demand:
        """Return the demand of a target with these settings."""
        return cls(compute, compute.cache_tokens, compute.max_context or CONTEXT, True, head, encoder_bytes)

    def full_cells(self, trained_context: int) -> int:
        """Return the cells that the user asked for, or else those of one full context."""
        cells = self.cache_tokens or min(self.max_context, trained_context or self.max_context) + memory.DRAFT_POSITIONS
        return max(MIN_CELLS, -(-cells // STEP) * STEP)

    def smallest_shape(self, cells: int, needs_checkpoints: bool, recurrent: bool, separate: bool) -> SharedShape:
        """Return the cheapest shape with these cells. For most models, further sequences cost nothing."""
        cache_type = self.compute.kv_cache_type or "f16"
        if separate:
            return SharedShape(cells, PREFERRED_SESSIONS, 0, 0, cache_type, separate=True)
        if not needs_checkpoints:
            return SharedShape(cells, memory.MAX_CONTEXTS, MAX_LEAVES, 0, cache_type)
        needs_snapshots = self.head or self.head_file or self.pooled  # A head always drafts.
        snapshots = MIN_SAVED_STATES[0] if recurrent and needs_snapshots else 0
        return SharedShape(cells, PREFERRED_SESSIONS, int(self.is_target), snapshots, cache_type)


@dataclass(frozen=True, slots=True)
class GpuPlan:
    """The result of fitting a model, before it is loaded."""

    placement: Placement
    cells: int
    reserved_bytes: int
    """What must stay free on all GPUs together."""
    cpu_bytes: int
    """Weights that did not fit."""
    text: str
    """What is where."""


def gguf_size(weights: Weights, demand: Demand) -> ModelSize:
    """Return a model's size in llama.cpp, with the smallest cache that `plan_gpus` would accept.

    That cache is for the context in `demand.compute`, or else for `MIN_CONTEXT`. Raises UnsupportedModel.
    """
    shape, min_cells = _smallest_cache(weights, demand)
    *layers, output = weights.sizes(replace(shape, cells=min_cells))
    count = max(1, len(layers) - weights.number("nextn_predict_layers"))
    embedded_head = sum(layer.weights for layer in layers[count:]) if demand.head else 0
    beside = embedded_head + _head_bytes(weights, demand, shape) + demand.encoder_bytes
    return ModelSize(tuple(layers[:count]) or (LayerSize(0),), output.weights + beside, weights.embedding)


def _smallest_cache(weights: Weights, demand: Demand) -> tuple[SharedShape, int]:
    """Return the cheapest shape for a full context, and the cells that are more important than weights."""
    try:
        footprint = estimate(weights.keys)
    except (TypeError, ValueError, OverflowError) as error:
        raise UnsupportedModel(f"a key of the GGUF file has the wrong type: {error}") from error
    full = demand.full_cells(weights.number("context_length"))
    separate = weights.keys.get("general.architecture") in SEPARATE_CACHE_FAMILIES
    shape = demand.smallest_shape(full, bool(footprint.state or footprint.window), bool(footprint.state), separate)
    if demand.cache_tokens or (demand.is_target and demand.compute.max_context):
        return shape, full
    cheap = MIXTURE_CACHE_BYTES // shape.cell_bytes(footprint) if weights.number("expert_count") else 0
    return shape, min(full, max(MIN_CONTEXT + memory.DRAFT_POSITIONS, _whole_steps(cheap)))


def plan_gpus(library: ctypes.CDLL, gguf: Path, gpus: Sequence[Device], demand: Demand, scale: int = 1) -> GpuPlan:
    """Place a model on `gpus`, with `scale` times the usual margins. Raises UnsupportedModel and ModelError."""
    weights, compute = Weights.read(gguf), demand.compute
    shape, min_cells = _smallest_cache(weights, demand)
    margins = {gpu: scale * margin_of(free_bytes_of(library, gpu)) for gpu in gpus}
    margins[gpus[0]] += demand.encoder_bytes
    margins[gpus[-1]] += _head_bytes(weights, demand, shape)
    request = FitRequest(gguf, weights, margins, shape, min_cells, demand.head)
    placement, cells = fit(library, request)
    drafter = DRAFTER_BYTES if compute.drafter_gpu_bytes is None else compute.drafter_gpu_bytes
    if demand.is_target and drafter and not placement.cpu_bytes(weights):
        wider = {gpu: margin + drafter // len(gpus) for gpu, margin in margins.items()}
        beside, fewer = fit(library, replace(request, margins=wider))
        if not beside.cpu_bytes(weights) and fewer >= min(cells, USEFUL_CELLS):
            placement, cells, margins = beside, fewer, wider
    if placement.layers == 0:  # Try a device that the user named anyway, so that it works or reports an error.
        placement = Placement() if compute.device == "auto" else Placement((gpus[0],), 1)
    return GpuPlan(placement, cells, sum(margins.values()), placement.cpu_bytes(weights), placement.describe(weights))


def _head_bytes(weights: Weights, demand: Demand, shape: SharedShape) -> int:
    """Return what a draft head needs beside the model's file."""
    if not ((file := demand.head_file) or demand.head):
        return 0
    size = COMPUTE_BUFFER_BYTES // 2 + (file.path.stat().st_size if file else 0)
    if file is None or file.kind is HeadKind.MTP:
        return size + shape.cells * shape.position_bytes(estimate(weights.keys)) // _attention_layers(weights)
    return size + shape.bytes(estimate(Weights.read(file.path).keys))  # An assistant has no layers with a cache.


def _attention_layers(weights: Weights) -> int:
    return max(1, sum(any(".attn_output." in name for name in layer) for layer in weights.layers) - 1)


def _whole_steps(cells: int) -> int:
    return cells - cells % STEP


def free_system_bytes(model: Model, plan: GpuPlan | None = None) -> int:
    """Return the free system memory. The OS counts a mapped file as free, although every pass reads all of it."""
    mapped = model.size if plan is None else plan.cpu_bytes * plan.placement.maps_file
    return max(0, memory.free_bytes() - mapped * model.maps_file)


def open_context(
    model: Model, footprint: Footprint, demand: Demand, plan: GpuPlan | None, snapshots: bool, threads: int
) -> Context:
    """Allocate the shared context of a loaded model. If that fails, try smaller ones. Raises BackendError.

    :param plan: None for a model on the CPU.
    :param snapshots: whether llama.cpp's snapshots work for this model.
    """
    full = demand.full_cells(model.trained_context)
    least = demand.smallest_shape(full, model.needs_checkpoints, snapshots, model.separate_caches)
    available = int(free_system_bytes(model, plan) * memory.CACHE_SHARE)
    if plan is None:
        least = _within_system_memory(least, footprint, demand, free_system_bytes(model))
    else:
        least = replace(least, cells=plan.cells)
        free = sum(free_bytes_of(model.library, gpu) - COMPUTE_BUFFER_BYTES for gpu in plan.placement.devices)
        free = 0 if plan.cpu_bytes else free - plan.reserved_bytes
        available = min(available, free) if model.device.shared else free
    shape = _enlarged(least, footprint, available, snapshots, None if demand.cache_tokens else full)
    if demand.pooled:
        shape = replace(least, cells=shape.cells)
    while True:
        try:
            return model.open_shared(shape, threads)
        except UnsupportedModel:
            raise
        except BackendError as error:
            if shape == least:
                least = replace(least, cells=_whole_steps(least.cells * 3 // 4))
                if demand.cache_tokens or least.cells < MIN_CELLS:
                    advice = "Free some memory, or change --cache-tokens or --kv-cache-type"
                    raise BackendError(f"{error}. {advice}") from None
            log.info("%s; trying %d positions", error, least.cells)
            shape = least


def _within_system_memory(shape: SharedShape, footprint: Footprint, demand: Demand, free: int) -> SharedShape:
    """Reduce the sessions until their states take at most half of the cache's share, and then the cells."""
    position = shape.cell_bytes(footprint)
    while (fixed := shape.bytes(footprint) - shape.cells * position) > free * memory.CACHE_SHARE / 2:
        if shape.sessions == 1 or demand.pooled:
            break
        shape = replace(shape, sessions=shape.sessions - 1)
    if demand.cache_tokens:
        return shape
    fitting = memory.cache_tokens(position, shape.cells, max(0, free - fixed))
    return replace(shape, cells=min(shape.cells, _whole_steps(fitting)))


def _enlarged(
    least: SharedShape, footprint: Footprint, available: int, snapshots: bool, full_cells: int | None
) -> SharedShape:
    """Spend memory that the smallest shape leaves. `full_cells`: those of a context; None keeps the cells."""
    shape = least
    if snapshots and (larger := replace(shape, snapshots=MIN_SAVED_STATES[0])).bytes(footprint) <= available:
        shape = larger
    # The rest matters less, so half of the memory stays free for further models.
    budget = (available + shape.bytes(footprint)) // 2
    if snapshots and (larger := replace(shape, snapshots=MAX_SAVED_STATES[0])).bytes(footprint) <= budget:
        shape = larger
    if (larger := replace(shape, sessions=max(shape.sessions, 2 * PREFERRED_SESSIONS))).bytes(footprint) <= budget:
        shape = larger
    if full_cells is None:
        return shape
    more = _whole_steps(max(0, budget - shape.bytes(footprint)) // shape.cell_bytes(footprint))
    return replace(shape, cells=min(shape.cells + more, max(USEFUL_CELLS, PREFERRED_SESSIONS * full_cells)))


def plan_swap(shape: SharedShape, footprint: Footprint, demand: Demand, free: int) -> tuple[SwapSpace, int]:
    """Return the swap space and the checkpoints per session, given the `free` bytes of system memory."""
    budget = min(MAX_SWAP_BYTES, int(free * memory.CACHE_SHARE))
    if not demand.is_target:
        budget //= 4
    checkpoint = shape.checkpoint_bytes(footprint)
    is_plentiful = shape.sessions * MAX_SAVED_STATES[1] * checkpoint <= budget
    checkpoints = MAX_SAVED_STATES[1] if is_plentiful else MIN_SAVED_STATES[1]
    return SwapSpace(budget, shape.position_bytes(footprint), checkpoint), checkpoints
