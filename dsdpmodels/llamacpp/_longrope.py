"""Make llama.cpp use one set of LongRoPE factors for a whole load.

It takes the long factors if a cache is larger than the model's original context. Our caches grow with their sessions,
so the original length is overridden with one that is below or above every cache size.
"""

from __future__ import annotations

import struct
from pathlib import Path
from typing import NamedTuple

from dsdpmodels.files._gguf.conversion_cache import header_of
from dsdpmodels.files._gguf.reader import parts_of
from dsdpmodels.files._rope_settings import longrope_factors

_OVERRIDE = struct.Struct("=i128s4xq120x")
"""llama_model_kv_override: a type, a key and a 128-byte union."""
_INTEGER = 0


class LongRope(NamedTuple):
    factors: str = ""
    """The name of the chosen set, or "" for a model without LongRoPE."""
    overrides: bytes = b""
    """The array for `kv_overrides`."""


def choose_longrope(gguf: Path, max_context: int) -> LongRope:
    """Choose a file's factors for a context limit in tokens."""
    try:
        headers = [header_of(part) for part in parts_of(gguf)]
    except (OSError, ValueError, struct.error):
        return LongRope()  # llama.cpp reports the error when it loads the file.
    keys = headers[0][0]
    architecture = keys.get("general.architecture")
    key = f"{architecture}.rope.scaling.original_context_length"
    limit = keys.get(f"{architecture}.context_length")
    original = keys.get(key, limit)
    has_factors = any("rope_factors_long.weight" in tensors for _, tensors in headers)
    if not (has_factors and isinstance(limit, int) and isinstance(original, int)):
        return LongRope()
    factors = longrope_factors(min(max_context, limit), original)
    override = _OVERRIDE.pack(_INTEGER, key.encode(), 1 if factors == "long_factor" else 1 << 30)
    return LongRope(factors, override + bytes(_OVERRIDE.size))  # An empty key ends the array.
