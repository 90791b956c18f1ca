"""Gemma 3: sliding windows in five of six layers, two RoPE tables, norms around each block, and GELU."""

from __future__ import annotations

from math import sqrt
from typing import Any

from dsdpmodels.files._settings import Settings
from dsdpmodels.files.dense import FULL, SLIDING

from ._architecture import Architecture
from ._blocks import Block
from ._family import (
    CONVERTED,
    Family,
    Gguf,
    GgufContents,
    activation,
    attention,
    every,
    layer_types,
    layers,
    mlp,
    rope,
    window,
)

ATTENTION = {"post_norm": "post_attention_layernorm", "head_norms": True}
MLP = {"norm": "pre_feedforward_layernorm", "post_norm": "post_feedforward_layernorm"}
DEFAULTS = {
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "hidden_activation": "gelu_pytorch_tanh",
    "max_position_embeddings": 131072,
    "tie_word_embeddings": True,
}
FIELDS = {"attention.sliding_window": "sliding_window", "final_logit_softcapping": "final_logit_softcapping"}
TENSORS = {
    "ffn_norm.weight": "pre_feedforward_layernorm.weight",
    "post_ffw_norm.weight": "post_feedforward_layernorm.weight",
}
LAYERS_OF_27B = 62


def describe(s: Settings) -> Architecture:
    types = layer_types(s, every(s.size("sliding_window_pattern", 6)), FULL, SLIDING)
    given = s.get("rope_parameters", {FULL: {}, SLIDING: {}})
    ropes = {
        FULL: rope(s, given[FULL] | s.get("rope_scaling", {})),
        SLIDING: rope(s, {"rope_theta": s.number("rope_local_base_freq", 1e4)} | given[SLIDING]),
    }
    scale = 1 / sqrt(s.number("query_pre_attn_scalar", 256))

    def layer(n: int) -> list[Block]:
        mixer = attention(s, ropes[types[n]], window=window(s, types[n]), scale=scale, bidirectional=True, **ATTENTION)
        return [mixer, mlp(s, activation=activation(s, "hidden_activation"), **MLP)]

    return Architecture(
        layers(s, layer),
        embedding_scale=sqrt(s.size("hidden_size")),
        logit_cap=s.number("final_logit_softcapping", 0.0),
        centred=not s.get(CONVERTED),
        reads_images=True,
    )


def from_gguf(file: GgufContents, config: dict[str, Any]) -> dict[str, Any]:
    # Files do not store the scale of the scores. Like llama.cpp, recognize the one size where it differs.
    large = config["num_hidden_layers"] == LAYERS_OF_27B
    local = {"rope_theta": file.keys.get("rope.freq_base_swa", 1e4)}
    return {
        "query_pre_attn_scalar": config["hidden_size"] // config["num_attention_heads"]
        if large
        else config["head_dim"],
        "rope_parameters": {FULL: config["rope_parameters"], SLIDING: local},
        "sliding_window_pattern": 6 if config.get("sliding_window") else 1,
    }


FAMILIES = [
    Family(
        {"gemma3_text": "Gemma3ForCausalLM", "gemma3": "Gemma3ForConditionalGeneration"},
        describe,
        DEFAULTS | {"vocab_size": 262208, "sliding_window": 4096, "rope_theta": 1e6},
        gguf=Gguf("gemma3", FIELDS, from_gguf, TENSORS),
    )
]
