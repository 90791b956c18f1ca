"""Write Llama models of realistic sizes with random weights. Forward pass time does not depend on the values."""

from __future__ import annotations

import json
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from dsdpmodels.files.safetensors_files import bf16_bits, write_safetensors


@dataclass(frozen=True, slots=True)
class Shape:
    """Dimensions of a model with 64-dimensional attention heads and tied embeddings."""

    hidden: int
    layers: int
    heads: int
    kv_heads: int
    intermediate: int
    vocabulary: int = 49152


SIZES = {
    "135m": Shape(576, 30, 9, 3, 1536),  # SmolLM2-135M
    "640m": Shape(2048, 12, 32, 8, 5632),
}
HEAD_DIM = 64
NUM_RANDOM_VALUES = 1_000_003
"""Number of random values generated. Matrices repeat them, with each row starting at a different offset."""


def write_random(directory: Path, shape: Shape, seed: int = 1) -> Path:
    """Write a Hugging Face model directory with bfloat16 weights. Its tokenizer has ids but cannot encode real text."""
    directory.mkdir(parents=True, exist_ok=True)
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "dtype": "bfloat16",
        "vocab_size": shape.vocabulary,
        "hidden_size": shape.hidden,
        "num_hidden_layers": shape.layers,
        "num_attention_heads": shape.heads,
        "num_key_value_heads": shape.kv_heads,
        "head_dim": HEAD_DIM,
        "intermediate_size": shape.intermediate,
        "rms_norm_eps": 1e-5,
        "max_position_embeddings": 8192,
        "rope_parameters": {"rope_type": "default", "rope_theta": 10000.0},
        "hidden_act": "silu",
        "tie_word_embeddings": True,
    }
    (directory / "config.json").write_text(json.dumps(config), "utf-8")
    entries = {f"t{number}": number for number in range(shape.vocabulary)}
    tokenizer = {"model": {"type": "BPE", "vocab": entries, "merges": []}, "added_tokens": []}
    (directory / "tokenizer.json").write_text(json.dumps(tokenizer), "utf-8")
    write_safetensors(directory / "model.safetensors", _weights(shape, seed))
    return directory


def _weights(shape: Shape, seed: int) -> dict[str, np.ndarray]:
    """Return the tensors as bfloat16 bit patterns, under their transformers names."""
    hidden = shape.hidden
    drawn = np.random.default_rng(seed).standard_normal(NUM_RANDOM_VALUES, np.float32)

    def matrix(rows: int, columns: int) -> np.ndarray:
        return np.resize(bf16_bits(drawn / np.float32(columns**0.5)), (rows, columns))

    ones = bf16_bits(np.ones(hidden, np.float32))
    found = {"model.embed_tokens.weight": matrix(shape.vocabulary, hidden), "model.norm.weight": ones}
    for layer in range(shape.layers):
        found |= {
            f"model.layers.{layer}.{name}": tensor
            for name, tensor in {
                "input_layernorm.weight": ones,
                "post_attention_layernorm.weight": ones,
                "self_attn.q_proj.weight": matrix(shape.heads * HEAD_DIM, hidden),
                "self_attn.k_proj.weight": matrix(shape.kv_heads * HEAD_DIM, hidden),
                "self_attn.v_proj.weight": matrix(shape.kv_heads * HEAD_DIM, hidden),
                "self_attn.o_proj.weight": matrix(hidden, shape.heads * HEAD_DIM),
                "mlp.gate_proj.weight": matrix(shape.intermediate, hidden),
                "mlp.up_proj.weight": matrix(shape.intermediate, hidden),
                "mlp.down_proj.weight": matrix(hidden, shape.intermediate),
            }.items()
        }
    return found
