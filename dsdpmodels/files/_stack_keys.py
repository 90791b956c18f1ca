"""Translate the GGUF metadata of a hybrid or MoE model (`Stack`) into config.json fields."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ._stacks import MIXERS, STACKS

FIELDS = {
    "embedding_length": "hidden_size", "feed_forward_length": "intermediate_size",
    "attention.head_count": "num_attention_heads", "attention.head_count_kv": "num_key_value_heads",
    "attention.key_length": "head_dim", "attention.layer_norm_rms_epsilon": "rms_norm_eps",
    "expert_count": "num_experts", "expert_used_count": "num_experts_per_tok",
    "expert_feed_forward_length": "moe_intermediate_size",
    "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
    "ssm.conv_kernel": "linear_conv_kernel_dim", "ssm.state_size": "linear_key_head_dim",
    "ssm.group_count": "linear_num_key_heads", "ssm.time_step_rank": "linear_num_value_heads",
    "full_attention_interval": "full_attention_interval", "nextn_predict_layers": "mtp_num_hidden_layers",
}  # fmt: skip
"""Names of config.json fields by GGUF key, without the key's architecture prefix."""
KEYS = {*FIELDS, "ssm.inner_size", "attention.recurrent_layers", "rope.dimension_count", "rope.dimension_sections"}
"""GGUF keys that are read or do not affect text output. RoPE sections only distinguish the axes of an image."""


def stack_type(fields: Mapping[str, Any]) -> str:
    """Return the file's key in `STACKS`, or "" if it has none. GGUF stores Mixtral as a llama with experts."""
    family = str(fields["general.architecture"])
    if family == "llama" and fields.get("llama.expert_count"):
        return "mixtral"
    return family if family in STACKS and STACKS[family].converted else ""


def stack_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config.json fields for such a GGUF file, except the RoPE and tokenizer fields.

    Missing keys are omitted. Raises TypeError or ArithmeticError for values that are not numbers, or are 0.
    """
    prefix = f"{fields['general.architecture']}."
    keys = {key.removeprefix(prefix): value for key, value in fields.items() if key.startswith(prefix)}
    found = {name: keys[key] for key, name in FIELDS.items() if key in keys}
    layers = keys.get("block_count", 0) - keys.get("nextn_predict_layers", 0)
    found |= {"architectures": [], "model_type": stack_type(fields), "num_hidden_layers": layers}
    found |= {"norm_topk_prob": True, "rms_norm_eps": round(float(found.get("rms_norm_eps", 0)), 12)}
    if isinstance(heads := found.get("num_attention_heads"), int):
        found.setdefault("num_key_value_heads", heads)
        size = found.setdefault("head_dim", found.get("hidden_size", 0) // heads)
        found["partial_rotary_factor"] = keys.get("rope.dimension_count", size) / size
    if "ssm.state_size" in keys:
        found["linear_value_head_dim"] = keys["ssm.state_size"]
    if isinstance(recurrent := keys.get("attention.recurrent_layers"), list):
        found["layer_types"] = [list(MIXERS)[bool(each)] for each in recurrent[:layers]]
    return found
