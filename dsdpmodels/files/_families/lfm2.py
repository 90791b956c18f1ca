"""LFM2 and LFM2.5: short convolutions between attention layers. The mixtures route by a sigmoid."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dsdpmodels.files._settings import Settings
from dsdpmodels.files.dense import FULL

from ._architecture import Architecture
from ._blocks import Block, ShortConv
from ._experts import Experts
from ._family import Family, Gguf, GgufContents, attention, common, layer_types, layers, mlp, rope

CONV = "conv"
SIGMOID = 2
"""The value of the GGUF key expert_gating_func."""


def _describe(s: Settings, feed_forward: Callable[[int], Block]) -> Architecture:
    attending = s.get("full_attn_idxs")
    types = layer_types(s, lambda n: FULL if attending is None or n in attending else CONV, FULL, CONV)
    mixers = {
        FULL: attention(s, rope(s), head_norms=True),
        CONV: ShortConv(**common(s), norm="input_layernorm", taps=s.size("conv_L_cache")),
    }
    return Architecture(layers(s, lambda n: [mixers[types[n]], feed_forward(n)]))


def describe(s: Settings) -> Architecture:
    inner = s.size("block_ff_dim", s.get("intermediate_size", 0))
    multiple = s.size("block_multiple_of")
    factor = s.get("block_ffn_dim_multiplier")
    if s["block_auto_adjust_ff_dim"]:
        inner = int(2 * inner / 3)
        inner = inner if factor is None else -(-int(factor * inner) // multiple) * multiple
    return _describe(s, lambda n: mlp(s, inner=inner))


def describe_mixture(s: Settings) -> Architecture:
    experts = Experts(
        **common(s),
        norm="post_attention_layernorm",
        count=s.size("num_experts"),
        chosen=s.size("num_experts_per_tok", 4),
        inner=s.size("moe_intermediate_size"),
        sigmoid=True,
        selection_bias=bool(s.get("use_expert_bias", True)),
        normalised=bool(s.get("norm_topk_prob", True)),
        scale=s.number("routed_scaling_factor", 1.0),
    )
    dense = mlp(s)
    return _describe(s, lambda n: dense if n < int(s.get("num_dense_layers", 2)) else experts)


def from_gguf(file: GgufContents, config: dict[str, Any]) -> dict[str, Any]:
    kv_heads = config["num_key_value_heads"]
    (size,) = set(kv_heads) - {0}
    found = {"layer_types": [FULL if each else CONV for each in kv_heads], "num_key_value_heads": size}
    if config.get("num_experts"):
        file.keys.require("expert_gating_func", SIGMOID)
        found["num_dense_layers"] = file.keys.get("leading_dense_block_count", 0)
    return found | {"block_auto_adjust_ff_dim": False, "norm_eps": config["rms_norm_eps"]}


DEFAULTS = {"num_key_value_heads": 8, "max_position_embeddings": 128000, "norm_eps": 1e-5, "rope_theta": 1e6}
DEFAULTS |= {"conv_L_cache": 3, "tie_word_embeddings": True}
IGNORED = "tie_embedding|num_heads|conv_dim(_out)?|use_pos_enc|.*_init(_scale)?|block_(dim|norm_eps|use_swiglu)"
"""Fields that published models keep from their training code, and that transformers does not read."""
RENAMES = {
    ".operator_norm.": ".input_layernorm.",
    ".ffn_norm.": ".post_attention_layernorm.",
    ".feed_forward.": ".mlp.",
    ".self_attn.out_proj.": ".self_attn.o_proj.",
    ".q_layernorm.": ".q_norm.",
    ".k_layernorm.": ".k_norm.",
    "model.embedding_norm.": "model.norm.",
}
_FIELDS = {"shortconv.l_cache": "conv_L_cache", "expert_weights_scale": "routed_scaling_factor"}
_TENSORS = {f"shortconv.{name}.weight": f"conv.{name}.weight" for name in ("conv", "in_proj", "out_proj")}
_TENSORS |= {"token_embd_norm.weight": "model.norm.weight", "exp_probs_b.bias": "mlp.expert_bias"}
FAMILIES = [
    Family(
        {"lfm2": "Lfm2ForCausalLM"},
        describe,
        DEFAULTS | {"block_auto_adjust_ff_dim": True, "block_multiple_of": 256, "block_ffn_dim_multiplier": 1.0},
        IGNORED,
        RENAMES,
        Gguf("lfm2", _FIELDS, from_gguf, _TENSORS),
    ),
    Family(
        {"lfm2_moe": "Lfm2MoeForCausalLM"},
        describe_mixture,
        DEFAULTS,
        IGNORED,
        RENAMES,
        Gguf("lfm2moe", _FIELDS, from_gguf, _TENSORS),
    ),
]
