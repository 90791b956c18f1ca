"""Calculate how many layers of a GGUF model fit in a GPU's memory."""

from __future__ import annotations

import struct
from collections import Counter
from itertools import accumulate
from pathlib import Path

from dsdpmodels.base import unreadable
from dsdpmodels.compute import Compute
from dsdpmodels.files._gguf.reader import parts_of, read_gguf

from ._footprint import CELLS_PER_POSITION, state_bytes

COMPUTE_BUFFER_BYTES = 1 << 29
"""Bytes of GPU memory to reserve for compute buffers."""
DEFAULT_CACHE_POSITIONS = 8192
"""KV cache positions to reserve on a GPU unless the user sets a context length. More would displace layers."""


def cache_bytes(position: int, session: int, compute: Compute, default_context: int = DEFAULT_CACHE_POSITIONS) -> int:
    """Return the bytes to reserve for the cache, given a model's `state_bytes` per position and per session."""
    return (compute.cache_tokens or CELLS_PER_POSITION * (compute.max_context or default_context)) * position + session


def layers_fitting(gguf: Path, free: int, compute: Compute) -> int | None:
    """Return llama.cpp's `n_gpu_layers` for `free` bytes of GPU memory, or None if all layers fit.

    The count starts with the output head, then goes from the last layer back. Raises UnsupportedModel and ModelError.
    """
    try:
        shards = [read_gguf(shard) for shard in parts_of(gguf)]
    except (ValueError, struct.error, OSError) as error:
        raise unreadable(gguf, "a GGUF file", error) from error
    sizes = {name: tensor.data.nbytes for _, tensors, _ in shards for name, tensor in tensors.items()}
    layers = Counter[str]()
    for name, size in sizes.items():
        if name.startswith("blk."):
            layers[name.split(".")[1]] += size
    cache = cache_bytes(*state_bytes(shards[0][0]), compute) // max(1, len(layers))
    layer_bytes = [layers[str(number)] + cache for number in reversed(range(len(layers)))]
    head = sizes.get("output.weight", sizes.get("token_embd.weight", 0))  # a tied head is copied to the GPU
    count = sum(total <= free - COMPUTE_BUFFER_BYTES for total in accumulate([head, *layer_bytes]))
    return None if count > len(layer_bytes) else count
