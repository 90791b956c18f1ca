"""Phi-3, Phi-4 and Phi-4-mini: Llama with fused projections, partial RoPE and LongRoPE."""

from __future__ import annotations

from typing import Any

from dsdpmodels.files._settings import Settings

from ._architecture import Architecture
from ._family import Family, Gguf, GgufContents, attention, layers, mlp, rope, window

LONG, SHORT = "rope_factors_long.weight", "rope_factors_short.weight"


def describe(s: Settings) -> Architecture:
    positions = rope(s, kinds=("default", "longrope"), partial=True)
    return Architecture(layers(s, lambda n: [attention(s, positions, window=window(s)), mlp(s)]))


def from_gguf(file: GgufContents, config: dict[str, Any]) -> dict[str, Any]:
    if not file.rope_factors:
        return {}
    file.keys.require("rope.scaling.type", "none", "longrope")
    section = {
        "rope_type": "longrope",
        "rope_theta": config["rope_parameters"]["rope_theta"],
        "long_factor": file.rope_factors[LONG].tolist(),
        "short_factor": file.rope_factors[SHORT].tolist(),
        "attention_factor": file.keys.get("rope.scaling.attn_factor", 1.0),
    }
    return {"rope_parameters": section}


FAMILIES = [
    Family(
        {"phi3": "Phi3ForCausalLM"},
        describe,
        defaults={"max_position_embeddings": 4096, "original_max_position_embeddings": 4096, "rms_norm_eps": 1e-5},
        ignored="original_max_position_embeddings|full_attn_mod|interpolate_factor",
        gguf=Gguf(
            "phi3",
            fields={
                "attention.sliding_window": "sliding_window",
                "rope.scaling.original_context_length": "original_max_position_embeddings",
            },
            derive=from_gguf,
            tensors={"ffn_up.weight": "mlp.gate_up_proj.weight"},
            rope_tensors=(LONG, SHORT),
        ),
    )
]
