"""Fit a model and its KV cache into the free memory of GPUs.

The pinned build exports the function with which llama-server does this. It is not part of the C API, so other builds
get an estimate from the file's header. Both shorten the cache first, then move experts to the CPU, and then layers.
"""

from __future__ import annotations

import ctypes
import re
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from dsdpmodels._memory_account import usable_gpu_bytes

from ._footprint import estimate
from ._placement import EXPERTS, Override, Placement, Weights, buffer_type
from ._shape import SharedShape
from .devices import PROCESSOR, Device, driver_free_bytes, free_bytes_of
from .library import pop_errors
from .sessions import STEP
from .structs import FLOAT, INT, POINTER, UINT

FIT_SYMBOL = (
    "_Z17common_fit_paramsPKcP18llama_model_paramsP20llama_context_paramsPfP32llama_model_tensor_buft_override"
    "PmjPK22common_fit_extra_model14ggml_log_level"
)
"""The name includes the signature, so a build with another one does not have it."""
_LOG_ERRORS = 4  # GGML_LOG_LEVEL_ERROR
_fitting = threading.Lock()  # The function replaces the library's logger while it runs.


@dataclass(frozen=True, slots=True)
class FitRequest:
    """A model to place."""

    gguf: Path
    weights: Weights
    margins: Mapping[Device, int]
    """The GPUs to use, and the bytes to leave free on each."""
    shape: SharedShape
    """The cache, with the most cells that are useful."""
    min_cells: int
    """The cells that are more important than weights."""
    head: bool = False
    """Whether the file's draft head is loaded."""


def fit(library: ctypes.CDLL, request: FitRequest) -> tuple[Placement, int]:
    """Return where the weights go, and how many cells fit beside them. No weights are read."""
    # The library's choice of cells assumes one cache for all sequences.
    found = _library_fit(library, request) if hasattr(library, FIT_SYMBOL) and not request.shape.separate else None
    if found is None:
        free = [usable_gpu_bytes(free_bytes_of(library, gpu), margin) for gpu, margin in request.margins.items()]
        found = estimate_fit(request, free)
    return found


def _library_fit(library: ctypes.CDLL, request: FitRequest) -> tuple[Placement, int] | None:
    gpus, most = tuple(request.margins), request.shape.cells
    trained = request.weights.number("context_length")
    model, context = Placement(gpus).params(library), library.llama_context_default_params()
    model.n_gpu_layers = library.llama_model_default_params().n_gpu_layers  # It changes only default values.
    model.load_mtp = request.head
    request.shape.apply(context)
    chooses_cells = request.min_cells < min(most, trained)
    context.n_ctx = 0 if chooses_cells else request.min_cells
    split = (FLOAT * library.llama_max_devices())()
    overrides = (Override * library.llama_max_tensor_buft_overrides())()
    # The library asks the driver, so what exceeds `--max-memory` becomes part of the margin.
    excess = {gpu: max(0, driver_free_bytes(library, gpu) - free_bytes_of(library, gpu)) for gpu in gpus}
    margins = (ctypes.c_size_t * len(split))(*(margin + excess[gpu] for gpu, margin in request.margins.items()))
    function = getattr(library, FIT_SYMBOL)
    function.restype, function.argtypes = INT, [ctypes.c_char_p, *[POINTER] * 5, UINT, POINTER, INT]
    outputs = ctypes.byref(model), ctypes.byref(context), split, overrides
    with _fitting:
        failed = function(bytes(request.gguf), *outputs, margins, request.min_cells, None, _LOG_ERRORS)
    pop_errors()
    if failed:
        return None
    devices = {buffer_type(library, gpu): gpu for gpu in gpus}
    moved = []
    for each in overrides:
        if not each.pattern:
            break
        moved.append((each.pattern.decode(), devices.get(each.buffer_type, PROCESSOR)))
    shares = split[: len(gpus)] if any(split) else [max(1, free_bytes_of(library, gpu)) for gpu in gpus]
    placement = Placement(gpus, None if model.n_gpu_layers < 0 else model.n_gpu_layers, tuple(shares), tuple(moved))
    if not chooses_cells:
        return placement, request.min_cells
    if not 0 < context.n_ctx < trained:
        return placement, most  # It stops at the trained length. The margin holds the few further cells for drafts.
    return placement, min(most, _corrected_cells(request, context.n_ctx, trained))


def _corrected_cells(request: FitRequest, cells: int, trained: int) -> int:
    """The library interpolates between the shortest and the longest cache, but a sliding window's grows earlier."""
    footprint, least = estimate(request.weights.keys), request.min_cells

    def size(cells: int) -> int:
        return replace(request.shape, cells=cells).bytes(footprint)

    budget = size(least) + (size(trained) - size(least)) * (cells - least) // (trained - least)
    return next((each for each in range(cells, least, -STEP) if size(each) <= budget), least)


def estimate_fit(request: FitRequest, free: Sequence[int]) -> tuple[Placement, int]:
    """Like :func:`fit`, from the bytes that each GPU has for weights and cache."""
    layers = request.weights.layers
    on_cpu = [0] * len(layers)
    sizes_with = cache(lambda cells: request.weights.sizes(replace(request.shape, cells=cells)))

    def place(cells: int) -> list[int]:
        """Fill the GPUs from the last layer back, and return how many layers each gets."""
        left, counts = [size.total - moved for size, moved in zip(sizes_with(cells), on_cpu)], [0] * len(free)
        for number, capacity in reversed([*enumerate(free)]):
            while left and left[-1] <= capacity:
                capacity -= left.pop()
                counts[number] += 1
        return counts

    cells = request.shape.cells
    while cells > request.min_cells and sum(place(cells)) < len(layers):
        cells = max(request.min_cells, cells - STEP)
    overrides = []
    for number, layer in enumerate(layers):
        experts = sum(size for name, size in layer.items() if re.search(EXPERTS, name))
        if experts and sum(place(cells)) < len(layers):
            on_cpu[number] = experts
            overrides.append((rf"^blk\.{number}{EXPERTS}", PROCESSOR))
    counts = place(cells)
    offloaded = None if sum(counts) == len(layers) else sum(counts)
    return Placement(tuple(request.margins), offloaded, tuple(counts), tuple(overrides)), cells
