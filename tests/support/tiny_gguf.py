"""Tiny random GGUF files of any family, as llama.cpp's converter writes them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from dsdplab.bench._gguf_writer import write_file

HIDDEN, HEADS, KV_HEADS, HEAD, INNER = 128, 2, 1, 64, 256


def byte_letters() -> list[str]:
    """The 256 letters that byte-level tokenizers write for bytes, in order of byte."""
    plain = [*range(33, 127), *range(161, 173), *range(174, 256)]
    spare = iter(range(256, 512))
    return [chr(byte if byte in plain else next(spare)) for byte in range(256)]


MARKS = ["<|begin|>", "<|end|>", "<|turn|>"]
TOKENS = [*byte_letters(), *MARKS, "he", "ll", "hell"]
"""Ids 256, 257, 258 are control tokens."""
MERGES = ["h e", "l l", "he ll"]


def bfloat(rng: np.random.Generator, *shape: int, scale: float = 0.3) -> np.ndarray:
    """Random float32 values that bfloat16 holds exactly."""
    bits = (rng.standard_normal(shape) * scale).astype(np.float32).view(np.uint32)
    return (bits >> 16 << 16).view(np.float32)


def llama_tensors(seed: int = 0, layers: int = 1, rows: int = len(TOKENS)) -> dict[str, np.ndarray]:
    """Return float32 tensors that are exact in bfloat16, keyed by llama.cpp's names."""
    rng = np.random.default_rng(seed)
    found = {"token_embd.weight": bfloat(rng, rows, HIDDEN), "output_norm.weight": np.ones(HIDDEN, np.float32)}
    shapes = {
        "attn_q": (HEADS * HEAD, HIDDEN), "attn_k": (KV_HEADS * HEAD, HIDDEN), "attn_v": (KV_HEADS * HEAD, HIDDEN),
        "attn_output": (HIDDEN, HEADS * HEAD), "ffn_gate": (INNER, HIDDEN), "ffn_up": (INNER, HIDDEN),
        "ffn_down": (HIDDEN, INNER),
    }  # fmt: skip
    for layer in range(layers):
        found |= {f"blk.{layer}.{name}.weight": bfloat(rng, *shape) for name, shape in shapes.items()}
        found |= {f"blk.{layer}.{name}.weight": np.ones(HIDDEN, np.float32) for name in ("attn_norm", "ffn_norm")}
    return found


def family_tensors(family: str, seed: int = 0, layers: int = 1) -> dict[str, np.ndarray]:
    """Return `llama_tensors` plus the family's additional tensors."""
    found, rng = llama_tensors(seed, layers), np.random.default_rng(seed + 1)
    widths = {"q": HEADS * HEAD, "k": KV_HEADS * HEAD, "v": KV_HEADS * HEAD}
    for layer in range(layers):
        if family == "qwen2":
            found |= {f"blk.{layer}.attn_{part}.bias": bfloat(rng, width) for part, width in widths.items()}
        if family == "qwen3":
            found |= {f"blk.{layer}.attn_{part}_norm.weight": 1 + bfloat(rng, HEAD) for part in "qk"}
    return found


def llama_fields(family: str = "llama", layers: int = 1, rows: int = len(TOKENS)) -> dict[str, Any]:
    """Keys that each file of this shape has."""
    sizes = {
        "context_length": 4096, "embedding_length": HIDDEN, "block_count": layers, "feed_forward_length": INNER,
        "attention.head_count": HEADS, "attention.head_count_kv": KV_HEADS, "attention.layer_norm_rms_epsilon": 1e-5,
        "rope.freq_base": 500000.0, "rope.dimension_count": HEAD, "vocab_size": rows,
    }  # fmt: skip
    return {f"{family}.{name}": value for name, value in sizes.items()}


def byte_level_fields(splitter: str = "gpt-2") -> dict[str, Any]:
    """A byte-level BPE tokenizer."""
    return {
        "tokenizer.ggml.model": "gpt2", "tokenizer.ggml.pre": splitter, "tokenizer.ggml.tokens": TOKENS,
        "tokenizer.ggml.token_type": [1] * 256 + [3] * 3 + [1] * 3, "tokenizer.ggml.merges": MERGES,
        "tokenizer.ggml.bos_token_id": 256, "tokenizer.ggml.eos_token_id": 257,
    }  # fmt: skip


def write_gguf(
    path: Path,
    *,
    family: str = "llama",
    seed: int = 0,
    layers: int = 1,
    splitter: str = "gpt-2",
    fields: Mapping[str, Any] | None = None,
    tensors: Mapping[str, np.ndarray] | None = None,
    without: Sequence[str] = (),
    raw: Mapping[str, Any] | None = None,
) -> Path:
    """`fields` and `tensors` override the defaults, `without` removes entries, and `raw` sets GGML types by tensor."""
    keys = {"general.architecture": family, **llama_fields(family, layers), **byte_level_fields(splitter)}
    keys |= {**(fields or {}), **dict.fromkeys(without)}
    tensors = {**llama_tensors(seed, layers), **(tensors or {})}
    kept = {name: tensor for name, tensor in tensors.items() if name not in without}
    return write_file(path, keys, kept, {name: kind.name for name, kind in (raw or {}).items()})
