"""Whether a model goes to an engine's GPU: by the room there, and by who is faster."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from . import memory
from ._race import race
from .base import BackendError, ModelError
from .compute import Compute
from .engines import LLAMA_CPP, TORCH, engine_for
from .files.converted import mark_of
from .files.hf_files import read_config
from .files.hf_weights import contents
from .files.models_store import ModelFiles
from .files.safetensors_files import read_json
from .files.scratch import size_text
from .gpus import Card, llama_cpp_card, torch_card

CARDS = {LLAMA_CPP: llama_cpp_card, TORCH: torch_card}
LEAST = 2048
"""Positions for which PyTorch keeps room on a GPU. It takes a model whole or not at all, so a short context is better
than the CPU."""
FEW_BITS = 6.5
"""Of a weight: models with fewer are timed in four bits."""


@dataclass(frozen=True, slots=True)
class Placed:
    """How much of a model goes to a GPU."""

    share: float
    """0 to 1"""
    why: str
    card: Card | None = None


def place(files: ModelFiles, engine: str, compute: Compute, weights: Mapping[str, int], own: bool) -> Placed:
    """For an engine that finds a GPU. What is not known of a model is taken to fit, and to be faster there.

    :param weights: their number by type, where the files do not tell it.
    :param own: on the CPU, the own engine would compute it.
    """
    from .llamacpp._offload import BUFFERS

    try:
        config = read_json(files.path / "config.json") if files.path and (files.path / "config.json").is_file() else {}
        here = config and (files.gguf is None or files.gguf.is_file())
        if here and own and (why := engine_for(files, engine).refusal(files)):
            return Placed(0.0, f"{engine} can't take it to the GPU: {why}")
        if config and files.path is not None:
            weights = mark_of(files.path).get("contents") or contents(files.path) or weights
        size, cache = _bytes(files, engine, compute, config, weights)
    except (BackendError, ModelError) as error:
        return Placed(0.0, f"{engine} can't take it to the GPU: {error}")
    if not size or (card := CARDS[engine](compute.device)) is None:
        return Placed(1.0, "the model goes to this machine's GPU, if it fits there")
    share = min(1.0, max(0, card.free - BUFFERS) / (size + cache))
    room = f"it needs {size_text(size + cache + BUFFERS)} on the GPU, where {size_text(card.free)} are free"
    # The own engine can share a model with other machines, which is better than reading it from the disk.
    if not share or (share < 1 and (engine == TORCH or (own and (1 - share) * size > memory.free_bytes()))):
        return Placed(0.0, room)
    hidden = (config.get("text_config") or config).get("hidden_size")
    if compute.device == "auto" and isinstance(hidden, int):
        four_bits = engine == LLAMA_CPP and 8 * size < FEW_BITS * sum(weights.values())
        times = race(engine, f"{card.name} {card.build}", hidden, four_bits)
        slower = (share * times.gpu + (1 - share) * times.cpu) / (times.own if own else times.cpu)
        if slower > 1:
            how = "failed a trial" if math.isinf(slower) else f"was measured to take {slower:.1f} times as long"
            part = "" if share == 1 else f" with {share:.0%} of the model on it"
            flag = "mps" if card.name.startswith(("Metal", "MTL", "mps")) else "cuda"
            return Placed(0.0, f"the GPU {card.name} {how}{part} (`--device {flag}` takes it all the same)")
    if share == 1:
        return Placed(1.0, f"the model fits on the GPU {card.name}", card)
    return Placed(share, f"the GPU {card.name} takes about {share:.0%} of the model: {room}", card)


def llama_cpp_bytes(files: ModelFiles, weights: Mapping[str, int]) -> int:
    """Of the file that llama.cpp reads, which may have to be made first. `weights`: their number by type."""
    from .files._gguf_types import tensor_types
    from .llamacpp.exported import FOUR_BITS, KIND

    if files.gguf is None or files.options:
        weights = {FOUR_BITS if files.options else KIND: sum(weights.values())}
    sizes = {kind.name: size / block for kind, block, size in tensor_types().values()}
    return int(sum(count * sizes[kind] for kind, count in weights.items()))


def _bytes(
    files: ModelFiles, engine: str, compute: Compute, config: Mapping[str, object], weights: Mapping[str, int]
) -> tuple[int, int]:
    """Of the weights, and of the room that is kept for the KV cache; 0: not known."""
    from .llamacpp._offload import cache_bytes

    if engine == TORCH:
        from .pytorch import state_bytes, weight_bytes

        if not config:
            return 0, 0
        return weight_bytes(config, compute), cache_bytes(*state_bytes(config, compute), compute, LEAST)
    state = 0, 0
    if files.gguf is not None and files.gguf.is_file():
        state = engine_for(files, engine).state_bytes(files)
    elif config and files.kind == "llama":
        c = read_config(files.directory)
        state = 4 * c.layers * c.kv_heads * c.head_dim, 0
    return llama_cpp_bytes(files, weights), cache_bytes(*state, compute)
