"""Configuration of hybrid and mixture-of-experts (MoE) models, whose layers differ from Llama's.

A `Stack` lists the kinds and sizes of such a model's blocks. Each layer has two blocks: a *mixer* (attention or Gated
DeltaNet), which combines information across positions, and an MLP.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from dsdpmodels.base import UnsupportedModel

from .dense import FULL, Family

ATTENTION, DELTA, DENSE, EXPERTS = "attention", "delta", "dense", "experts"
MIXERS = {FULL: ATTENTION, "linear_attention": DELTA}
"""Mixer kinds by their name in `layer_types`."""
MAX_LAYERS = 1024
EXPERT_ROWS = 64
"""An expert's matrices must have a multiple of this many rows, so that all experts pack into one matrix."""


@dataclass(frozen=True)
class Delta:
    """The sizes of a Gated DeltaNet (Yang, Kautz and Hatamizadeh, 2024)."""

    key_heads: int
    value_heads: int
    key_dim: int
    value_dim: int
    taps: int
    """Kernel size of the convolution, in positions."""
    tiled: bool
    """Whether value heads cycle through the key heads, as in GGUF files. Otherwise adjacent ones share a key head."""


@dataclass(frozen=True)
class Experts:
    """The sizes of a mixture of experts."""

    count: int
    chosen: int
    inner: int
    shared: int
    """Width of the shared expert that every token uses, or 0 if there is none."""
    normalised: bool
    """Whether the weights of the selected experts sum to 1."""


@dataclass(frozen=True)
class Stack:
    """The part of a model's configuration that goes beyond Llama's."""

    layers: tuple[tuple[str, str], ...]
    """The (mixer, MLP) kinds of each layer."""
    rotated: int
    """Number of leading dimensions of an attention head that RoPE rotates."""
    gated: bool
    """Whether each query has a gate for its head's attention output."""
    centred: bool
    """Whether the files store norm weights minus 1."""
    delta: Delta | None
    experts: Experts | None


@dataclass(frozen=True)
class StackFamily(Family):
    """An entry of `STACKS`."""

    hybrid: bool = False
    """Whether Gated DeltaNet layers lie between layers of gated attention with partial RoPE."""
    mixture: bool = False
    converted: bool = False
    """Whether the tensors have the layout of llama.cpp's converter: see `Stack.centred` and `Delta.tiled`."""


_HYBRID = {
    "head_dim": 256, "max_position_embeddings": 32768, "partial_rotary_factor": 0.25, "full_attention_interval": 4,
    "linear_conv_kernel_dim": 4, "linear_key_head_dim": 128, "linear_value_head_dim": 128, "linear_num_key_heads": 16,
    "linear_num_value_heads": 32, "num_key_value_heads": 4,
}  # fmt: skip
_QWEN35 = StackFamily("Qwen3_5ForCausalLM", _HYBRID, head_norms=True, hybrid=True)
_QWEN35_MOE = replace(
    _QWEN35,
    architecture="Qwen3_5MoeForCausalLM",
    usual=_HYBRID | {"num_key_value_heads": 2, "num_experts_per_tok": 8, "shared_expert_intermediate_size": 512},
    mixture=True,
)
_QWEN3_MOE = StackFamily(
    "Qwen3MoeForCausalLM",
    {"num_key_value_heads": 4, "max_position_embeddings": 32768, "num_experts_per_tok": 8, "norm_topk_prob": False},
    head_norms=True,
    mixture=True,
)
STACKS = {
    "qwen3_5": replace(_QWEN35, architecture="Qwen3_5ForConditionalGeneration"),
    "qwen3_5_text": _QWEN35,
    "qwen3_5_moe": replace(_QWEN35_MOE, architecture="Qwen3_5MoeForConditionalGeneration"),
    "qwen3_5_moe_text": _QWEN35_MOE,
    "qwen3_moe": _QWEN3_MOE,
    "mixtral": StackFamily(
        "MixtralForCausalLM",
        {
            "num_key_value_heads": 8, "max_position_embeddings": 131072, "rms_norm_eps": 1e-5, "rope_theta": 1e6,
            "num_experts_per_tok": 2,
        },
        "always",
        interleaved=True,
        mixture=True,
    ),
    "qwen35": replace(_QWEN35, converted=True),
    "qwen35moe": replace(_QWEN35_MOE, converted=True),
    "qwen3moe": replace(_QWEN3_MOE, converted=True),
}  # fmt: skip
"""Families by `model_type`, which for a GGUF file is its architecture."""
STACK_ARCHITECTURES = tuple(dict.fromkeys(family.architecture for family in STACKS.values()))


def stack_family(config: Mapping[str, Any]) -> StackFamily | None:
    """Return the entry of `STACKS` for a config.json, or None."""
    family = STACKS.get(str(config.get("model_type")))
    return family if family and (config.get("architectures") or []) in ([], [family.architecture]) else None


def text_fields(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the fields of a config.json, merged with its `text_config`."""
    inner = config.get("text_config")
    return {**config, **inner} if isinstance(inner, Mapping) else config


def stack_of(family: StackFamily, raw: Mapping[str, Any], head_dim: int, rotated_share: float) -> Stack:
    """Build a `Stack` from config.json fields, which must already include the family's defaults.

    Raises UnsupportedModel, and KeyError, TypeError, ValueError or ArithmeticError for a malformed field.
    """
    count, rotated = int(raw["num_hidden_layers"]), int(head_dim * rotated_share)
    if not 0 < count <= MAX_LAYERS:
        raise UnsupportedModel(f"num_hidden_layers is {count}, but must be 1 to {MAX_LAYERS}")
    if raw.get("use_sliding_window"):
        raise UnsupportedModel("use_sliding_window is set, which is not supported for this model family")
    if rotated % 16 or not 0 < rotated <= head_dim or (rotated < head_dim and not family.hybrid):
        raise UnsupportedModel(f"RoPE rotates {rotated} of a head's {head_dim} dimensions, which is not supported")
    mixers = _mixers(raw, count) if family.hybrid else [ATTENTION] * count
    plain, step = raw.get("mlp_only_layers") or (), int(raw.get("decoder_sparse_step", 1))
    mlps = [EXPERTS if family.mixture and at not in plain and (at + 1) % step == 0 else DENSE for at in range(count)]
    return Stack(
        layers=tuple(zip(mixers, mlps, strict=True)),
        rotated=rotated,
        gated=family.hybrid,
        centred=family.hybrid and not family.converted,
        delta=_delta(raw, family.converted) if DELTA in mixers else None,
        experts=_experts(raw, family) if family.mixture else None,
    )


def _mixers(raw: Mapping[str, Any], count: int) -> list[str]:
    if not raw.get("layer_types"):
        return [DELTA if (at + 1) % int(raw["full_attention_interval"]) else ATTENTION for at in range(count)]
    if unknown := set(raw["layer_types"]) - MIXERS.keys():
        raise UnsupportedModel(f"layer_types has {min(unknown)!r}")
    return [MIXERS[name] for name in raw["layer_types"]]


def _delta(raw: Mapping[str, Any], tiled: bool) -> Delta:
    names = ("num_key_heads", "num_value_heads", "key_head_dim", "value_head_dim", "conv_kernel_dim")
    key_heads, value_heads, key_dim, value_dim, taps = sizes = [int(raw[f"linear_{name}"]) for name in names]
    if min(sizes) < 1 or key_dim % 8 or value_dim % 8 or value_heads % key_heads:
        heads = f"{key_heads} key heads of {key_dim} and {value_heads} value heads of {value_dim}"
        raise UnsupportedModel(f"the model's linear attention has {heads}, which the kernels do not support")
    return Delta(key_heads, value_heads, key_dim, value_dim, taps, tiled)


def _experts(raw: Mapping[str, Any], family: StackFamily) -> Experts:
    count, chosen = int(raw.get("num_experts") or raw["num_local_experts"]), int(raw["num_experts_per_tok"])
    inner = int(raw.get("moe_intermediate_size") or raw["intermediate_size"])
    shared = int(raw["shared_expert_intermediate_size"]) if family.hybrid else 0
    if not 0 < chosen <= count:
        raise UnsupportedModel(f"invalid expert count: each token uses {chosen} of {count} experts")
    if inner < 1 or inner % EXPERT_ROWS or int(raw["hidden_size"]) % EXPERT_ROWS or shared % 8:
        raise UnsupportedModel(
            f"the model's expert sizes {raw['hidden_size']} by {inner} are not multiples of {EXPERT_ROWS}"
        )
    # transformers reads this field only for the families that have a default for it.
    normalised = "norm_topk_prob" not in family.usual or bool(raw["norm_topk_prob"])
    return Experts(count, chosen, inner, shared, normalised)
