"""Decide whether to run a model on an engine's GPU.

This estimate needs no weights, and only chooses the engine. llama.cpp decides what goes where when it loads a model.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from dsdpmodels import memory
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.compute import Compute
from dsdpmodels.engines import LLAMA_CPP, TORCH, engine_for
from dsdpmodels.files._gguf.conversion_cache import read_metadata
from dsdpmodels.files.hf_files import read_config
from dsdpmodels.files.hf_weights import contents
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.files.safetensors_files import read_json
from dsdpmodels.files.scratch import size_text

from .benchmark import race
from .detection import Card, llama_cpp_card, torch_card

GPU_FINDERS = {LLAMA_CPP: llama_cpp_card, TORCH: torch_card}
"""For each engine, the function that returns its GPU's name and free memory as a `Card`."""
MIN_POSITIONS = 4096
"""KV cache positions to reserve on a GPU. A short context is better than moving weights to the CPU."""
MIN_SHARE = 0.1
"""With less of a model on the GPU, the built-in engine is preferred, whose CPU code is faster than llama.cpp's."""
LOW_BIT_THRESHOLD = 6.5
"""Models with fewer bits per weight than this are timed with four-bit weights."""


@dataclass(frozen=True, slots=True)
class GpuPlacement:
    """How much of a model goes to a GPU, and why."""

    share: float
    """The fraction of the model on the GPU, from 0 to 1."""
    why: str
    card: Card | None = None


def place(
    files: ModelFiles, engine: str, compute: Compute, weights: Mapping[str, int], builtin_on_cpu: bool
) -> GpuPlacement:
    """Decide the placement for an engine that has a GPU. If its size is unknown, assume the model fits and is faster.

    :param weights: the number of weights by type, used if the files do not provide it.
    :param builtin_on_cpu: whether the built-in engine would run the model on the CPU.
    """
    from dsdpmodels.llamacpp._fit import COMPUTE_BUFFER_BYTES

    try:
        config = read_json(files.path / "config.json") if files.path and (files.path / "config.json").is_file() else {}
        is_local = config and (files.gguf is None or files.gguf.is_file())
        if is_local and builtin_on_cpu and (why := engine_for(files, engine).refusal(files)):
            return GpuPlacement(0.0, f"{engine} can't run it on the GPU: {why}")
        if config and files.path is not None:
            weights = read_metadata(files.path).get("contents") or contents(files.path) or weights
        size, cache = _bytes(files, engine, compute, config, weights)
    except (BackendError, ModelError) as error:
        return GpuPlacement(0.0, f"{engine} can't run it on the GPU: {error}")
    if not size or (card := GPU_FINDERS[engine](compute.device)) is None:
        return GpuPlacement(1.0, "the model goes to this machine's GPU, if it fits there")
    share = min(1.0, max(0, card.free - COMPUTE_BUFFER_BYTES) / (size + cache))
    memory_note = (
        f"it needs {size_text(size + cache + COMPUTE_BUFFER_BYTES)} on the GPU, where {size_text(card.free)} are free"
    )
    # The built-in engine can split a model across machines, which is better than paging it from disk.
    if not share or (share < 1 and (engine == TORCH or (builtin_on_cpu and (1 - share) * size > memory.free_bytes()))):
        return GpuPlacement(0.0, memory_note)
    if builtin_on_cpu and share < MIN_SHARE:
        return GpuPlacement(0.0, memory_note)
    hidden = (config.get("text_config") or config).get("hidden_size")
    if compute.device == "auto" and card.is_integrated and isinstance(hidden, int):
        four_bits = engine == LLAMA_CPP and 8 * size < LOW_BIT_THRESHOLD * sum(weights.values())
        # Timings on the GPU, on the CPU and in the built-in engine, for a dummy model of the nearest benchmark width.
        times = race(engine, f"{card.name} {card.build}", hidden, four_bits)
        slowdown = (share * times.gpu + (1 - share) * times.cpu) / (times.own if builtin_on_cpu else times.cpu)
        if slowdown > 1:
            how = "failed a trial" if math.isinf(slowdown) else f"was measured to take {slowdown:.1f} times as long"
            part = "" if share == 1 else f" with {share:.0%} of the model on it"
            return GpuPlacement(0.0, f"the GPU {card.name} {how}{part} (`--device cuda` uses it anyway)")
    if share == 1:
        return GpuPlacement(1.0, f"the model fits on the GPU {card.name}", card)
    return GpuPlacement(share, f"the GPU {card.name} takes about {share:.0%} of the model: {memory_note}", card)


def llama_cpp_bytes(files: ModelFiles, weights: Mapping[str, int]) -> int:
    """Return the size of the GGUF file that llama.cpp reads, even before its export. `weights`: counts by type."""
    from dsdpmodels.files._gguf.tensor_types import tensor_types
    from dsdpmodels.llamacpp.exported import FOUR_BITS, KIND

    if files.gguf is None or files.options:
        weights = {FOUR_BITS if files.options else KIND: sum(weights.values())}
    sizes = {kind.name: size / block for kind, block, size in tensor_types().values()}
    return int(sum(count * sizes[kind] for kind, count in weights.items()))


def _bytes(
    files: ModelFiles, engine: str, compute: Compute, config: Mapping[str, object], weights: Mapping[str, int]
) -> tuple[int, int]:
    """Return the bytes of the weights and the bytes reserved for the KV cache; 0 if unknown."""
    positions = compute.cache_tokens or compute.max_context or MIN_POSITIONS
    if engine == TORCH:
        from dsdpmodels.pytorch import state_bytes, weight_bytes

        if not config:
            return 0, 0
        position, session = state_bytes(config, compute)
        if compute.max_context and not compute.cache_tokens:
            positions *= 2  # Its cache gets only a share of the free memory.
        return weight_bytes(config, compute), positions * position + session
    from dsdpmodels.llamacpp._shape import CACHE_TYPES

    state = 0, 0
    if files.gguf is not None and files.gguf.is_file():
        state = engine_for(files, engine).state_bytes(files)
    elif config and files.kind == "llama":
        c = read_config(files.directory)
        state = 4 * c.layers * c.kv_heads * c.head_dim, 0
    scale = CACHE_TYPES[compute.kv_cache_type or "f16"][1] / 2
    return llama_cpp_bytes(files, weights), int(positions * state[0] * scale) + state[1]
