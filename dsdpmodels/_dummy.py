"""Write a dummy model with a few layers of random weights, for timing forward passes without the real model."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from .engines import LLAMA_CPP
from .files.models_store import ModelFiles
from .files.safetensors_files import bf16_bits, write_safetensors

MIN_WEIGHTS = 64_000_000
"""A number of weights that is too large for any CPU cache."""
HEAD_DIM = 64
"""Width of an attention head."""
DIM_MULTIPLE = 256
"""Every engine accepts matrix dimensions that are multiples of this."""
VOCABULARY = 64


def dummy_for(engine: str, folder: Path, four_bits: bool) -> ModelFiles:
    """Return the model from :func:`write_dummy` in this engine's format. Writes nothing to the data directory."""
    files = ModelFiles("llama", "dummy", folder, "q4" if four_bits else "")
    if engine != LLAMA_CPP:
        return files
    from .llamacpp.exported import export

    export(files, folder / "dummy.gguf")
    return replace(files, options="", gguf=folder / "dummy.gguf")


def write_dummy(folder: Path, hidden: int, layer_weights: int, max_layers: int) -> int:
    """Write a Llama with a width of about `hidden`, about `layer_weights` per layer and at most `max_layers`.

    Returns the number of weights that are read per token.
    """
    hidden = max(DIM_MULTIPLE, round(hidden / DIM_MULTIPLE) * DIM_MULTIPLE)
    attention = min(4 * hidden * hidden, layer_weights // 2)
    groups = max(1, round((attention / (2 * hidden) - hidden) / HEAD_DIM))
    heads = hidden // HEAD_DIM
    kv_heads = max(count for count in range(1, heads + 1) if heads % count == 0 and count <= groups)
    ffn_dim = max(
        DIM_MULTIPLE,
        round((layer_weights - 2 * hidden * (hidden + HEAD_DIM * kv_heads)) / (3 * hidden) / DIM_MULTIPLE)
        * DIM_MULTIPLE,
    )
    weights = hidden * (2 * (hidden + HEAD_DIM * kv_heads) + 3 * ffn_dim)
    layers = max(1, min(max_layers, -(-MIN_WEIGHTS // weights)))
    config: dict[str, Any] = {
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "vocab_size": VOCABULARY, "hidden_size": hidden,
        "num_hidden_layers": layers, "num_attention_heads": heads, "num_key_value_heads": kv_heads,
        "head_dim": HEAD_DIM,
        "intermediate_size": ffn_dim, "rms_norm_eps": 1e-5, "max_position_embeddings": 512, "rope_theta": 10000.0,
        "tie_word_embeddings": True, "hidden_act": "silu", "dtype": "bfloat16",
    }  # fmt: skip
    (folder / "config.json").write_text(json.dumps(config), "utf-8")
    tokenizer = {"version": "1.0", "model": {"type": "WordLevel", "vocab": {"a": 0}, "unk_token": "a"}}
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer), "utf-8")
    random_weights = bf16_bits(np.random.default_rng(0).normal(0, 0.02, 1 << 16).astype(np.float32))
    kv = HEAD_DIM * kv_heads
    shapes = {
        "self_attn.q_proj": (hidden, hidden), "self_attn.k_proj": (kv, hidden), "self_attn.v_proj": (kv, hidden),
        "self_attn.o_proj": (hidden, hidden), "mlp.gate_proj": (ffn_dim, hidden), "mlp.up_proj": (ffn_dim, hidden),
        "mlp.down_proj": (hidden, ffn_dim), "input_layernorm": (hidden,), "post_attention_layernorm": (hidden,),
    }  # fmt: skip
    layer = {name: np.resize(random_weights, shape) for name, shape in shapes.items()}
    tensors = {f"model.layers.{n}.{name}.weight": value for n in range(layers) for name, value in layer.items()}
    tensors["model.embed_tokens.weight"] = np.resize(random_weights, (VOCABULARY, hidden))
    tensors["model.norm.weight"] = np.resize(random_weights, (hidden,))
    write_safetensors(folder / "model.safetensors", tensors)
    return layers * weights
