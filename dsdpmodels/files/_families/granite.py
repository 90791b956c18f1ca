"""Dense Granite 3 and 4: Llama with four multipliers. Mamba-2 layers and experts are refused."""

from __future__ import annotations

from typing import Any

from dsdpmodels.files._settings import Settings
from dsdpmodels.files.dense import FULL

from ._architecture import Architecture
from ._family import NOPE, Family, Gguf, GgufContents, attention, layer_types, layers, mlp, rope

DEFAULTS = dict.fromkeys(("embedding_multiplier", "logits_scaling", "residual_multiplier", "attention_multiplier"), 1.0)


def describe(s: Settings, inner: int = 0, rotates: bool = True) -> Architecture:
    residual = s.number("residual_multiplier")
    positions = rope(s)
    mixer = attention(s, positions if rotates else NOPE, scale=s.number("attention_multiplier"), residual=residual)
    return Architecture(
        layers(s, lambda n: [mixer, mlp(s, inner=inner, residual=residual)]),
        embedding_scale=s.number("embedding_multiplier"),
        logit_scale=1 / s.number("logits_scaling"),
    )


def describe_4(s: Settings) -> Architecture:
    layer_types(s, lambda number: "mamba", "attention", FULL)
    s.require("num_local_experts", 0)
    s.require("normalization_function", "rmsnorm")
    return describe(s, s.size("shared_intermediate_size"), s.get("position_embedding_type") == "rope")


def from_gguf(file: GgufContents, config: dict[str, Any]) -> dict[str, Any]:
    keys = file.keys
    keys.require("rope.scaling.finetuned", True)  # llama.cpp turns RoPE off with this key.
    keys.require("expert_shared_feed_forward_length", 0, config["intermediate_size"])
    return {
        "attention_multiplier": keys.get("attention.scale") or config["head_dim"] ** -0.5,
        "residual_multiplier": keys.get("residual_scale") or 1.0,
        "embedding_multiplier": keys.get("embedding_scale") or 1.0,
    }


FAMILIES = [
    Family(
        {"granite": "GraniteForCausalLM"},
        describe,
        DEFAULTS,
        gguf=Gguf("granite", {"logit_scale": "logits_scaling"}, from_gguf, interleaved=True),
    ),
    Family(
        {"granitemoehybrid": "GraniteMoeHybridForCausalLM"},
        describe_4,
        DEFAULTS | {"num_local_experts": 8},
        ignored="mamba_.*|time_step_.*|intermediate_size|num_experts_per_tok|init_method",
        renames={".shared_mlp.input_linear.": ".mlp.gate_up_proj.", ".shared_mlp.output_linear.": ".mlp.down_proj."},
    ),
]
