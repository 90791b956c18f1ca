"""How many layers of a GGUF file a GPU has room for."""

from __future__ import annotations

import struct
from collections import Counter
from itertools import accumulate
from pathlib import Path

from dsdpmodels.base import unreadable
from dsdpmodels.compute import Compute
from dsdpmodels.files.gguf_reader import parts_of, read_gguf

from ._footprint import SPARE, state_bytes

BUFFERS = 1 << 29
"""Bytes of a GPU that are left to the buffers of forwards."""
POSITIONS = 8192
"""For whose KV cache room is kept on a GPU, unless the user asks for a context: more would push layers off it."""


def cache_bytes(position: int, session: int, compute: Compute, usual: int = POSITIONS) -> int:
    """Room that is kept for a model with these `state_bytes`."""
    return (compute.cache_tokens or SPARE * (compute.max_context or usual)) * position + session


def layers_fitting(gguf: Path, free: int, compute: Compute) -> int | None:
    """llama.cpp's `n_gpu_layers` for so many `free` bytes: it counts the output head, then layers from the last one
    back. None: all fit. Raises UnsupportedModel, ModelError.
    """
    try:
        parts = [read_gguf(part) for part in parts_of(gguf)]
    except (ValueError, struct.error, OSError) as error:
        raise unreadable(gguf, "a GGUF file", error) from error
    sizes = {name: tensor.data.nbytes for _, tensors, _ in parts for name, tensor in tensors.items()}
    layers = Counter[str]()
    for name, size in sizes.items():
        if name.startswith("blk."):
            layers[name.split(".")[1]] += size
    cache = cache_bytes(*state_bytes(parts[0][0]), compute) // max(1, len(layers))
    each = [layers[str(number)] + cache for number in reversed(range(len(layers)))]
    head = sizes.get("output.weight", sizes.get("token_embd.weight", 0))  # a tied one is copied there
    count = sum(total <= free - BUFFERS for total in accumulate([head, *each]))
    return None if count > len(each) else count
