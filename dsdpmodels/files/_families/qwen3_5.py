"""Qwen 3.5 and later: Gated DeltaNet layers between layers of gated attention, with an MLP or with experts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dsdpmodels.files._rope_settings import rope_section
from dsdpmodels.files._settings import Settings
from dsdpmodels.files.dense import FULL

from ._architecture import Architecture
from ._blocks import Block, DeltaNet
from ._family import CONVERTED, LENIENT, Family, Gguf, GgufContents, attention, common, layer_types, layers, mlp, rope
from .softmax_experts import experts_or_mlp

LINEAR = "linear_attention"


def _describe(s: Settings, feed_forward: Callable[[int], Block]) -> Architecture:
    # A stored folder may have the GGUF architecture as its model type.
    is_gguf = bool(s.get(CONVERTED)) or s.get("model_type") in ("qwen35", "qwen35moe")
    types = layer_types(s, lambda n: LINEAR if (n + 1) % s.size("full_attention_interval") else FULL, FULL, LINEAR)
    _, vertical, horizontal, *_ = (s if is_gguf else rope_section(s)).get("mrope_section") or (11, 11, 10)
    sections = int(vertical), int(horizontal)

    def mixer(kind: str) -> Block:
        if kind == FULL:
            rotation = rope(s, ignored=".*", partial=True)
            return attention(s, rotation, head_norms=True, gate="channel", rope_sections=sections)
        return DeltaNet(
            **common(s),
            norm="input_layernorm",
            key_heads=s.size("linear_num_key_heads"),
            value_heads=s.size("linear_num_value_heads"),
            key_dim=s.size("linear_key_head_dim"),
            value_dim=s.size("linear_value_head_dim"),
            taps=s.size("linear_conv_kernel_dim"),
            tiled=is_gguf,  # In GGUF files, value heads cycle through the key heads.
        )

    blocks = layers(s, lambda n: [mixer(types[n]), feed_forward(n)])
    # Only non-GGUF files store norm weights minus 1. The digest and weight formats are frozen.
    return Architecture(blocks, centred=not is_gguf, pinned=True, reads_images=True)


def describe(s: Settings) -> Architecture:
    return _describe(s, lambda n: mlp(s))


def describe_mixture(s: Settings) -> Architecture:
    return _describe(s, lambda n: experts_or_mlp(s, n, shared=int(s["shared_expert_intermediate_size"])))


def from_gguf(file: GgufContents, config: dict[str, Any]) -> dict[str, Any]:
    """Return the config.json fields that cannot be copied directly from a GGUF key."""
    found = {"linear_value_head_dim": config.get("linear_key_head_dim")}
    if isinstance(recurrent := file.keys.get("attention.recurrent_layers"), list):
        found["layer_types"] = [LINEAR if each else FULL for each in recurrent[: config["num_hidden_layers"]]]
    return found


_DEFAULTS = {"head_dim": 256, "max_position_embeddings": 32768, "partial_rotary_factor": 0.25}
_DEFAULTS |= {"full_attention_interval": 4, "num_key_value_heads": 4, "linear_conv_kernel_dim": 4}
_DEFAULTS |= {"linear_num_key_heads": 16, "linear_num_value_heads": 32}
_DEFAULTS |= {"linear_key_head_dim": 128, "linear_value_head_dim": 128}
_GGUF_TO_CONFIG = {
    "ssm.conv_kernel": "linear_conv_kernel_dim",
    "ssm.state_size": "linear_key_head_dim",
    "ssm.group_count": "linear_num_key_heads",
    "ssm.time_step_rank": "linear_num_value_heads",
    "ssm.inner_size": "linear_inner_size",
    "rope.dimension_sections": "mrope_section",
    "full_attention_interval": "full_attention_interval",
    "nextn_predict_layers": "mtp_num_hidden_layers",
    "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
}
_GGUF_TENSOR_NAMES = {
    "attn_qkv.weight": "linear_attn.in_proj_qkv.weight",
    "attn_gate.weight": "linear_attn.in_proj_z.weight",
    "ssm_alpha.weight": "linear_attn.in_proj_a.weight",
    "ssm_beta.weight": "linear_attn.in_proj_b.weight",
    "ssm_conv1d.weight": "linear_attn.conv1d.weight",
    "ssm_norm.weight": "linear_attn.norm.weight",
    "ssm_out.weight": "linear_attn.out_proj.weight",
    "ssm_dt.bias": "linear_attn.dt_bias",
    "ssm_a": "linear_attn.A",  # which is -exp(A_log)
}
FAMILIES = [
    Family(
        dict.fromkeys(("qwen3_5_text", "qwen35"), "Qwen3_5ForCausalLM")
        | {"qwen3_5": "Qwen3_5ForConditionalGeneration"},
        describe,
        _DEFAULTS,
        LENIENT,
        gguf=Gguf("qwen35", _GGUF_TO_CONFIG, from_gguf, _GGUF_TENSOR_NAMES),
    ),
    Family(
        dict.fromkeys(("qwen3_5_moe_text", "qwen35moe"), "Qwen3_5MoeForCausalLM")
        | {"qwen3_5_moe": "Qwen3_5MoeForConditionalGeneration"},
        describe_mixture,
        _DEFAULTS | {"num_key_value_heads": 2, "num_experts_per_tok": 8, "shared_expert_intermediate_size": 512},
        LENIENT,
        gguf=Gguf("qwen35moe", _GGUF_TO_CONFIG, from_gguf, _GGUF_TENSOR_NAMES),
    ),
]
