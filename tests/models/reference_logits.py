"""Quantized tiny models, and their logits in other implementations."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from dsdpmodels.base import TargetBackend, TreeRequest
from dsdpmodels.files._gguf.blocks import floats, read_blocks
from dsdpmodels.files.gguf_files import GgufFile
from dsdpmodels.files.hf_files import read_config, rope_tables
from dsdpmodels.files.models_store import ModelFiles
from tests.support.tiny_gguf import llama_tensors, write_gguf


def quantised(value: np.ndarray, kind: str) -> np.ndarray:
    """Return a matrix's quantized bytes. For types that `gguf` cannot write, return another of similar magnitude."""
    from gguf import GGML_QUANT_SIZES, GGMLQuantizationType, quants

    if kind.endswith("_K"):
        width, size = GGML_QUANT_SIZES[GGMLQuantizationType[kind]]
        rng = np.random.default_rng(value.size)
        data = rng.integers(0, 256, (len(value), value.shape[1] // width, size), np.uint8)
        scale = np.array([np.abs(value).max() / (2000 if kind == "Q6_K" else 600)], np.float16).view(np.uint8)
        if kind == "Q6_K":
            data[..., -2:] = scale
        else:
            data[..., :2] = data[..., 2:4] = scale
        return data.reshape(len(value), -1)
    return quants.quantize(np.ascontiguousarray(value, np.float32), GGMLQuantizationType[kind])


def write(path: Path, kind: str, **others: str) -> Path:
    """Write a tiny model with matrices of type `kind`, except for `others`. The head is tied to `token_embd`."""
    from gguf import GGMLQuantizationType

    matrices = {name: value for name, value in llama_tensors(layers=2).items() if value.ndim == 2}
    kinds = {name: others.get(name.split(".")[-2], kind) for name in matrices}
    return write_gguf(
        path,
        layers=2,
        tensors={name: quantised(value, kinds[name]) for name, value in matrices.items()},
        raw={name: GGMLQuantizationType[kinds[name]] for name in matrices},
    )


TOKENS = [int(token) for token in np.random.default_rng(1).integers(0, 256, 30)]


def logits(target: TargetBackend) -> np.ndarray:
    rows = target.score([TreeRequest("s", TOKENS[:1], TOKENS[1:], range(len(TOKENS) - 1))])[0]
    return np.stack([rows.row(node) for node in range(len(TOKENS))])


def reference_logits(files: ModelFiles) -> np.ndarray:
    """The same logits in float64, from the file's weights."""
    assert files.path is not None and files.gguf is not None
    c, tensors = read_config(files.path), read_blocks(GgufFile(files.gguf))
    assert tensors is not None
    w = {name.removeprefix("model."): floats(value).astype(np.float64) for name, value in tensors.items()}
    cos, sin = (table[:, None].astype(np.float64) for table in rope_tables(c, len(TOKENS)))

    def norm(x: np.ndarray, name: str) -> np.ndarray:
        return x / np.sqrt((x**2).mean(1, keepdims=True) + c.eps) * w[f"{name}.weight"]

    def rope(x: np.ndarray) -> np.ndarray:
        low, high = np.split(x, 2, axis=-1)
        return np.concatenate((low * cos - high * sin, high * cos + low * sin), axis=-1)

    def heads(x: np.ndarray, name: str) -> np.ndarray:
        return (x @ w[f"{name}.weight"].T).reshape(len(x), -1, c.head_dim)

    x = w["embed_tokens.weight"][TOKENS]
    for layer in (f"layers.{number}" for number in range(c.layers)):
        y = norm(x, f"{layer}.input_layernorm")
        q, k, v = (heads(y, f"{layer}.self_attn.{name}_proj") for name in "qkv")
        k, v = (np.repeat(part, c.heads // c.kv_heads, axis=1) for part in (rope(k), v))
        scores = np.einsum("qhd,khd->hqk", rope(q), k) / np.sqrt(c.head_dim)
        weights = np.exp(scores + np.triu(np.full(scores.shape[1:], -np.inf), 1))
        mixed = np.einsum("hqk,khd->qhd", weights / weights.sum(2, keepdims=True), v).reshape(len(x), -1)
        x = x + mixed @ w[f"{layer}.self_attn.o_proj.weight"].T
        y = norm(x, f"{layer}.post_attention_layernorm")
        gate, up = (y @ w[f"{layer}.mlp.{name}_proj.weight"].T for name in ("gate", "up"))
        x = x + (gate / (1 + np.exp(-gate)) * up) @ w[f"{layer}.mlp.down_proj.weight"].T
    return norm(x, "norm") @ w["embed_tokens.weight"].T


def transformers_logits(path: Path, tokens: list[int]) -> np.ndarray:
    torch = pytest.importorskip("torch")
    transformers = pytest.importorskip("transformers")
    torch.set_num_threads(1)
    model = transformers.AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    with torch.inference_mode():
        return model(torch.tensor([tokens])).logits[0].numpy()
