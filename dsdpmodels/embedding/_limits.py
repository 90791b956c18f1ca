"""Derive an embedding model's vector length, context length and memory budget from its configuration."""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

import numpy as np

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files import _families, dense
from dsdpmodels.files._gguf.conversion_cache import header_of
from dsdpmodels.files._settings import MALFORMED, Settings
from dsdpmodels.files._unsupported import text_fields, unsupported_key
from dsdpmodels.files.safetensors_files import read_json

from ._base import BATCH_TOKENS, MAX_CONTEXT
from ._config import FolderConfig

CHUNK_TOKENS = 64
"""Tokens per forward pass of a causal GGUF model. llama.cpp stores two rows of logits for each, up to 2 MB."""
MAX_WORKING_BYTES = 4 << 30
"""The context length is halved until a forward pass fits in this much memory."""
NO_LOGITS = re.compile(r"bert|embed|encoder")
"""Matches the GGUF architectures that have no output layer."""


class Limits(NamedTuple):
    dimensions: int = 0
    max_tokens: int = 0
    working_bytes: int = 0
    """Estimated peak memory for a text of `max_tokens`, without the weights and the program."""
    chunked: bool = False
    """Whether a text is computed in chunks of `CHUNK_TOKENS`."""


def limits_of(path: Path) -> Limits:
    """Return the limits of a folder or GGUF file. Raises UnsupportedModel if it cannot run exactly, and ModelError."""
    estimate = _folder_limits if path.is_dir() else _gguf_limits
    try:
        limits = estimate(path, MAX_CONTEXT)
        while limits.working_bytes > MAX_WORKING_BYTES and limits.max_tokens > BATCH_TOKENS:
            limits = estimate(path, limits.max_tokens // 2)
    except MALFORMED as error:
        raise UnsupportedModel(f"a setting is missing or invalid: {error}") from error
    return limits


def _folder_limits(folder: Path, max_tokens: int) -> Limits:
    config = FolderConfig(folder)
    model = Settings(text_fields(read_json(folder / "config.json")))
    model.require("is_encoder_decoder", False)

    def size(names: str, default: int) -> int:
        return next((model.size(name) for name in names.split() if model.get(name, 0) > 0), default)

    hidden = size("hidden_size dim d_model n_embd", 768)
    inner = size("intermediate_size hidden_dim", 4 * hidden)
    heads = size("num_attention_heads n_heads n_head", 12)
    max_tokens = min(max_tokens, config.max_tokens, size("max_position_embeddings n_positions", max_tokens))
    width = config.dense[-1].out_features if config.dense else hidden * len(config.pooling)
    # These architectures lack fused attention, so they store several score matrices for each head.
    eager = str(model.get("model_type")).startswith(("mpnet", "deberta"))
    floats = _activations(hidden, inner) + max_tokens * (5 * heads if eager else 3)
    return Limits(min(width, config.truncate_dim), max_tokens, 4 * floats * max(max_tokens, BATCH_TOKENS))


def _gguf_limits(path: Path, max_tokens: int) -> Limits:
    fields, tensors = header_of(path)
    if reason := unsupported_key(fields):
        raise UnsupportedModel(reason)
    if "cls.output.weight" in tensors:
        raise UnsupportedModel("cls.output.weight belongs to a reranker or classifier")
    architecture = fields["general.architecture"]

    def size(name: str, default: int = 0) -> int:
        return int(np.max(fields.get(f"{architecture}.{name}", default)))  # Some sizes are given per layer.

    hidden = size("embedding_length")
    heads = size("attention.head_count")
    max_tokens = min(max_tokens, size("context_length"))
    decoder = architecture in (*dense.IN_GGUF, *_families.IN_GGUF)
    chunked = decoder and bool(size("attention.causal", True))
    floats = _activations(hidden, size("feed_forward_length")) + 3 * max_tokens
    cache_bytes = 0
    if not NO_LOGITS.search(architecture):
        floats += 2 * max(tensors["token_embd.weight"][1] if "token_embd.weight" in tensors else [1 << 18])
        kv_width = size("attention.head_count_kv", heads) * size("attention.key_length", hidden // heads)
        cache_bytes = 4 * kv_width * size("block_count") * max_tokens
    working_bytes = cache_bytes + 4 * floats * (CHUNK_TOKENS if chunked else max_tokens)
    return Limits(size("embedding_length_out") or hidden, max_tokens, working_bytes, chunked)


def _activations(hidden: int, inner: int) -> int:
    """Return how many floats per token are alive at once in a transformer layer."""
    return 12 * hidden + 4 * inner
