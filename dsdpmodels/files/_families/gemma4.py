"""Gemma 4: Gemma 3 with larger heads in full attention layers, proportional RoPE and normalized values.

E2B and E4B have per-layer embeddings, and later layers that reuse the KV cache of earlier ones. 26B has experts.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import sqrt
from typing import Any

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._settings import Settings
from dsdpmodels.files.dense import FULL, SLIDING

from ._architecture import Architecture
from ._blocks import Attention, Block, LayerInput
from ._experts import ExpertsBesideMlp
from ._family import (
    CONVERTED,
    Family,
    Gguf,
    GgufContents,
    activation,
    attention,
    common,
    every,
    layer_types,
    layers,
    mlp,
    rope,
    window,
)
from .gemma3 import ATTENTION, DEFAULTS, FIELDS, MLP, TENSORS

FREQUENCIES = "rope_freqs.weight"
ROPES = {
    SLIDING: {"rope_theta": 1e4},
    FULL: {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6},
}


def describe(s: Settings) -> Architecture:
    s.require("use_bidirectional_attention", "vision", False)
    types = [*layer_types(s, every(6), FULL, SLIDING)[:-1], FULL]
    first_shared = len(types) - int(s.get("num_kv_shared_layers", 0))
    wide = s.get("use_double_wide_mlp")
    inputs = int(s.get("hidden_size_per_layer_input", 0))
    # GGUF files lack this setting. The published models have it unless they have per-layer embeddings.
    bidirectional = not inputs if s.get(CONVERTED) else bool(s.get("use_bidirectional_attention"))

    def layer(n: int) -> list[Block]:
        mixer = _attention(s, n, types[n])
        if n >= first_shared:
            source = max(m for m in range(first_shared) if types[m] == types[n])
            mixer = replace(_attention(s, source, types[n]), shares_kv=True, kv_layer=source)
        mixer = replace(mixer, bidirectional=bidirectional and types[n] == SLIDING)
        found = [mixer, _feed_forward(s, s.size("intermediate_size") * (2 if wide and n >= first_shared else 1))]
        if inputs:
            s.require("hidden_activation", "gelu_pytorch_tanh")
            s.require("vocab_size_per_layer_input", s["vocab_size"])
            found.append(LayerInput(**common(s), inner=inputs, layer=n, post_norm="post_per_layer_input_norm"))
        return [*found[:-1], replace(found[-1], scalar="layer_scalar")]

    padding = s.get("pad_token_id", 0)
    return Architecture(
        layers(s, layer),
        embedding_scale=sqrt(s.size("hidden_size")),
        logit_cap=s.number("final_logit_softcapping", 0.0),
        reads_images=isinstance(padding, int) and 0 <= padding < s.size("vocab_size"),
        padding_token=padding,
    )


def _attention(s: Settings, number: int, kind: str) -> Attention:
    from_keys = bool(s.get("attention_k_eq_v")) and kind == FULL
    kv_heads = s.get("num_global_key_value_heads") if from_keys else None
    sizes = {"head_dim": s.size("global_head_dim", 512), "num_key_value_heads": kv_heads} if kind == FULL else {}
    if (listed := s.get("per_layer_config")) is not None:
        sizes = {int(key): fields for key, fields in listed.items()}.get(number, {})
    layer_settings = Settings(sizes)
    dims = layer_settings.size("head_dim", s.size("head_dim"))
    kv_heads = layer_settings.size("num_key_value_heads", s.size("num_key_value_heads"))
    layer_settings.refuse_unread()
    positions = rope(s, s.get("rope_parameters", ROPES)[kind], dims, ("default", "proportional", "longrope"))
    block = attention(s, positions, head_dim=dims, kv_heads=kv_heads, window=window(s, kind), **ATTENTION)
    return replace(block, scale=1.0, value_norm=True, values_from_keys=from_keys)


def _feed_forward(s: Settings, inner: int) -> Block:
    fields: dict[str, Any] = {"activation": activation(s, "hidden_activation"), **MLP}
    if not s.get("enable_moe_block"):
        return mlp(s, inner=inner, **fields)
    sizes: dict[str, Any] = {
        "count": s.size("num_experts"),
        "chosen": s.size("top_k_experts"),
        "inner": s.size("moe_intermediate_size"),
    }
    return ExpertsBesideMlp(**common(s) | sizes | fields, shared=inner)


def assistant_layers(s: Settings, target: Architecture) -> tuple[tuple[Block, ...], ...]:
    """Describe the layers of an assistant, which is Gemma 4's draft head.

    Each attends to the target's last layer of its type that writes a KV cache, and so takes that layer's settings.
    """
    writers = {
        SLIDING if block.window else FULL: replace(block, shares_kv=True, kv_layer=n, bidirectional=False)
        for n, (block, *_) in enumerate(target.layers)
        if isinstance(block, Attention) and not block.shares_kv
    }
    types = layer_types(s, every(s.size("num_hidden_layers")), *writers)

    def layer(n: int) -> list[Block]:
        source = writers[types[n]]
        # As in llama.cpp, the window counts the row's own position, which has no key.
        mixer = replace(source, **common(s), heads=s.size("num_attention_heads"), window=max(0, source.window - 1))
        return [mixer, replace(_feed_forward(s, s.size("intermediate_size")), scalar="layer_scalar")]

    return layers(s, layer)


def assistant_from_gguf(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config.json fields that `assistant_layers` reads. Raises one of `MALFORMED`."""
    keys = {key.removeprefix("gemma4-assistant."): value for key, value in fields.items()}
    return {
        "num_hidden_layers": keys["block_count"],
        "hidden_size": keys["embedding_length"],
        "intermediate_size": _per_layer(keys["feed_forward_length"], 1)[0],
        "num_attention_heads": keys["attention.head_count"],
        "rms_norm_eps": round(keys["attention.layer_norm_rms_epsilon"], 12),
        "layer_types": [SLIDING if each else FULL for each in keys["attention.sliding_window_pattern"]],
    }


def from_gguf(file: GgufContents, config: dict[str, Any]) -> dict[str, Any]:
    keys = file.keys
    sliding = keys["attention.sliding_window_pattern"]
    count = config["num_hidden_layers"]
    first_shared = count - config.get("num_kv_shared_layers", 0)
    kv_heads, inner = (_per_layer(config[name], count) for name in ("num_key_value_heads", "intermediate_size"))
    wide = inner[-1] != inner[0]
    if inner != [inner[0]] * first_shared + [inner[0] * (1 + wide)] * (count - first_shared) or sliding[-1]:
        raise UnsupportedModel("its layers differ from those of the published Gemma 4 models")
    local = keys["attention.key_length_swa"]
    keys.require("attention.value_length_swa", local)
    keys.require("rope.dimension_count_swa", local)
    # Proportional RoPE is stored as huge divisors.
    divisors = [*map(float, file.rope_factors.get(FREQUENCIES, [1] * (config["head_dim"] // 2)))]
    return {
        "layer_types": [SLIDING if each else FULL for each in sliding],
        "num_key_value_heads": kv_heads[0],
        "intermediate_size": inner[0],
        "use_double_wide_mlp": wide,
        "per_layer_config": {
            str(n): {"head_dim": local if each else config["head_dim"], "num_key_value_heads": kv_heads[n]}
            for n, each in enumerate(sliding)
        },
        "attention_k_eq_v": f"blk.{sliding.index(False)}.attn_v.weight" not in file.tensors,
        "enable_moe_block": bool(config.get("num_experts")),
        "rope_parameters": {
            FULL: {"rope_type": "longrope", "short_factor": divisors} | _unscaled(config["rope_parameters"]),
            SLIDING: {"rope_theta": keys.get("rope.freq_base_swa", 1e4)},
        },
    }


def _per_layer(value: int | list[int], count: int) -> list[int]:
    return value if isinstance(value, list) else [value] * count


def _unscaled(section: dict[str, Any]) -> dict[str, Any]:
    Settings(section).require("rope_type", "default")
    return {"rope_theta": section["rope_theta"]}


_FIELDS = {
    "attention.shared_kv_layers": "num_kv_shared_layers",
    "embedding_length_per_layer_input": "hidden_size_per_layer_input",
    "expert_used_count": "top_k_experts",
}
_TENSORS = {
    "layer_output_scale.weight": "layer_scalar",
    "inp_gate.weight": "per_layer_input_gate.weight",
    "proj.weight": "per_layer_projection.weight",
    "post_norm.weight": "post_per_layer_input_norm.weight",
    "ffn_gate_inp.scale": "mlp.gate.scale",
    "ffn_down_exps.scale": "mlp.experts.scale",
    "pre_ffw_norm_2.weight": "pre_feedforward_layernorm_2.weight",
    "post_ffw_norm_1.weight": "post_feedforward_layernorm_1.weight",
    "post_ffw_norm_2.weight": "post_feedforward_layernorm_2.weight",
}
FAMILIES = [
    Family(
        {"gemma4_text": "Gemma4ForCausalLM", "gemma4": "Gemma4ForConditionalGeneration"},
        describe,
        DEFAULTS | {"vocab_size": 262144, "sliding_window": 512, "hidden_size_per_layer_input": 256},
        ignored="vocab_size_per_layer_input|num_global_key_value_heads",  # The variants that use them read them.
        renames={
            ".experts.": ".mlp.experts.",
            ".router.proj.": ".mlp.gate.",
            ".router.scale": ".mlp.gate.scale",
            ".router.per_expert_scale": ".mlp.experts.scale",
        },
        gguf=Gguf("gemma4", FIELDS | _FIELDS, from_gguf, TENSORS | _TENSORS, (FREQUENCIES,)),
    )
]
