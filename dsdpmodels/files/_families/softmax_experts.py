"""Mixtral and Qwen3-MoE: Llama and Qwen 3 with a mixture of experts in place of the MLP.

Both have frozen digests and weight formats, and ignore most unknown
settings in config.json.
"""

from __future__ import annotations

from typing import Any

from dsdpmodels.files._settings import Settings
from dsdpmodels.files.dense import FAMILIES as LLAMA_TYPES
from dsdpmodels.files.dense import full_attention_limit

from ._architecture import Architecture
from ._blocks import Block
from ._experts import Experts
from ._family import LENIENT, Family, Gguf, attention, common, layers, mlp, rope


def experts_or_mlp(s: Settings, number: int, **changes: Any) -> Block:
    """Return the feed-forward block of layer ``number``, dense or MoE as config.json specifies."""
    if number in s.get("mlp_only_layers", ()) or (number + 1) % s.size("decoder_sparse_step", 1):
        return mlp(s)
    return Experts(
        **common(s),
        norm="post_attention_layernorm",
        count=s.size("num_experts", s.get("num_local_experts", 0)),
        chosen=int(s["num_experts_per_tok"]),
        inner=s.size("moe_intermediate_size", s.get("intermediate_size", 0)),
        **changes,
    )


def describe_mixtral(s: Settings) -> Architecture:
    self_attention = attention(s, rope(s, ignored=".*"))
    limit = full_attention_limit(LLAMA_TYPES["mistral"], {"sliding_window": s.get("sliding_window")}, s.size(POSITIONS))
    return Architecture(layers(s, lambda n: [self_attention, experts_or_mlp(s, n)]), max_positions=limit, pinned=True)


def describe_qwen(s: Settings) -> Architecture:
    self_attention = attention(s, rope(s, ignored=".*"), head_norms=True)
    normalised = bool(s.get("norm_topk_prob"))
    return Architecture(layers(s, lambda n: [self_attention, experts_or_mlp(s, n, normalised=normalised)]), pinned=True)


POSITIONS = "max_position_embeddings"
FAMILIES = [
    Family(
        {"mixtral": "MixtralForCausalLM"},
        describe_mixtral,
        # transformers' defaults for fields that config.json may lack.
        {
            "num_key_value_heads": 8,
            POSITIONS: 131072,
            "rms_norm_eps": 1e-5,
            "rope_theta": 1e6,
            "num_experts_per_tok": 2,
        },
        LENIENT,
        renames={".block_sparse_moe.": ".mlp."},
        gguf=Gguf("llama", interleaved=True),
    ),
    Family(
        {"qwen3_moe": "Qwen3MoeForCausalLM", "qwen3moe": "Qwen3MoeForCausalLM"},
        describe_qwen,
        {"num_key_value_heads": 4, POSITIONS: 32768, "num_experts_per_tok": 8},
        LENIENT,
        gguf=Gguf(
            "qwen3moe",
            fields={"expert_shared_feed_forward_length": "shared_expert_intermediate_size"},
            derive=lambda file, config: {"norm_topk_prob": True},
        ),
    ),
]
