"""Tiny random Hugging Face directories of the Llama type, with a tokenizer as SentencePiece makes them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from copy import deepcopy
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from tests.support.tiny_gguf import bfloat

PIECES = ["▁", "▁the", "▁a", "th", "he", "▁t", "▁h", "▁hello", "ll", "llo", "el", *"ethalowrdcé!.,<|>/s"]
PAIRS = (("t", "h"), ("h", "e"), ("▁", "t"), ("▁", "h"), ("▁", "a"), ("▁t", "he"), ("l", "l"))
LAYER_SHAPES = {
    "self_attn.q_proj": (64, 64), "self_attn.k_proj": (32, 64), "self_attn.v_proj": (32, 64),
    "self_attn.o_proj": (64, 64), "mlp.gate_proj": (128, 64), "mlp.up_proj": (128, 64), "mlp.down_proj": (64, 128),
}  # fmt: skip


def tokenizer_json(**sections: Any) -> dict[str, Any]:
    """Return a Llama 2 style tokenizer with byte fallback and a leading `<s>`. `sections` overrides its sections."""
    vocabulary = {"<unk>": 0, "<s>": 1, "</s>": 2}
    for piece in [*(f"<0x{byte:02X}>" for byte in range(256)), *PIECES, "\n"]:
        vocabulary.setdefault(piece, len(vocabulary))
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    start, text = {"SpecialToken": {"id": "<s>", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}
    space = {"type": "Replace", "pattern": {"String": " "}, "content": "▁"}
    decoders = [
        {"type": "Replace", "pattern": {"String": "▁"}, "content": " "}, {"type": "ByteFallback"}, {"type": "Fuse"},
        {"type": "Strip", "content": " ", "start": 1, "stop": 0},
    ]  # fmt: skip
    return {
        "version": "1.0", "truncation": None, "padding": None,
        "added_tokens": [{"id": i, "content": token, **flags} for i, token in enumerate(("<unk>", "<s>", "</s>"))],
        "normalizer": {"type": "Sequence", "normalizers": [{"type": "Prepend", "prepend": "▁"}, space]},
        "pre_tokenizer": None,
        "post_processor": {"type": "TemplateProcessing", "single": [start, text], "pair": [start, text],
                           "special_tokens": {"<s>": {"id": "<s>", "ids": [1], "tokens": ["<s>"]}}},
        "decoder": {"type": "Sequence", "decoders": decoders},
        "model": {"type": "BPE", "dropout": None, "unk_token": "<unk>", "continuing_subword_prefix": None,
                  "end_of_word_suffix": None, "fuse_unk": True, "byte_fallback": True, "ignore_merges": False,
                  "vocab": vocabulary, "merges": [list(pair) for pair in PAIRS]},
        **sections,
    }  # fmt: skip


def write_tokenizer(directory: Path, config: Mapping[str, Any] | None = None, **sections: Any) -> Path:
    """Write tokenizer.json and tokenizer_config.json. `config` overrides the latter's defaults."""
    directory.mkdir(parents=True, exist_ok=True)
    text = json.dumps(tokenizer_json(**sections), ensure_ascii=False)
    (directory / "tokenizer.json").write_text(text, "utf-8")
    named = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>", "tokenizer_class": "TokenizersBackend"}
    (directory / "tokenizer_config.json").write_text(json.dumps({**named, **(config or {})}), "utf-8")
    return directory


def config_json(**fields: Any) -> dict[str, Any]:
    rows = len(tokenizer_json()["model"]["vocab"]) + 3
    return {
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "vocab_size": rows, "hidden_size": 64,
        "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2, "intermediate_size": 128,
        "rms_norm_eps": 1e-5, "max_position_embeddings": 256, "rope_theta": 10000.0, "tie_word_embeddings": False,
        "hidden_act": "silu", "bos_token_id": 1, "eos_token_id": 2, "dtype": "float32", **fields,
    }  # fmt: skip


def random_tensors(seed: int = 0, rows: int = config_json()["vocab_size"]) -> dict[str, np.ndarray]:
    """float32 by Hugging Face name, exact in bfloat16."""
    return deepcopy(_random_tensors(seed, rows))


@lru_cache(maxsize=8)
def _random_tensors(seed: int, rows: int) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(seed)
    found = {name: bfloat(rng, rows, 64, scale=0.2) for name in ("model.embed_tokens.weight", "lm_head.weight")}
    for layer in range(2):
        p = f"model.layers.{layer}."
        found |= {f"{p}{name}.weight": bfloat(rng, *shape, scale=0.2) for name, shape in LAYER_SHAPES.items()}
        found |= {
            f"{p}{name}.weight": np.ones(64, np.float32) for name in ("input_layernorm", "post_attention_layernorm")
        }
    return found | {"model.norm.weight": np.ones(64, np.float32)}


def write_folder(directory: Path, seed: int = 0, **fields: Any) -> Path:
    """Write a complete model. `fields` overrides config.json, and None removes a field."""
    from safetensors.numpy import save_file

    write_tokenizer(directory)
    config = {key: value for key, value in config_json(**fields).items() if value is not None}
    (directory / "config.json").write_text(json.dumps(config), "utf-8")
    save_file(random_tensors(seed), directory / "model.safetensors", metadata={"format": "pt"})
    return directory
