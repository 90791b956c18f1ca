"""Ministral 3 and Devstral 2: Llama with YaRN, and queries that grow with their position."""

from __future__ import annotations

from typing import Any

from dsdpmodels.files._rope_settings import ORIGINAL, rope_section
from dsdpmodels.files._settings import Settings

from ._architecture import Architecture
from ._family import Family, Gguf, GgufContents, attention, layers, mlp, rope, window

BETA = "llama_4_scaling_beta"


def describe(s: Settings) -> Architecture:
    section = Settings(rope_section(s))
    beta = section.number(BETA)
    growth = (beta, section.size(ORIGINAL)) if beta else None
    mixer = attention(s, rope(s, ignored=BETA), position_scale=growth, window=window(s))
    return Architecture(layers(s, lambda n: [mixer, mlp(s)]))


def from_gguf(file: GgufContents, config: dict[str, Any]) -> dict[str, Any]:
    keys = file.keys
    section = config["rope_parameters"] | {
        BETA: keys.get("attention.temperature_scale", 0.0),
        ORIGINAL: keys.get("rope.scaling.original_context_length", keys["context_length"]),
    }
    if section["rope_type"] == "yarn":
        section |= {"mscale": 1.0, "mscale_all_dim": keys.get("rope.scaling.yarn_log_multiplier", 0.0)}
    return {"rope_parameters": section}


FAMILIES = [
    Family(
        {"ministral3": "Ministral3ForCausalLM", "mistral3": "Mistral3ForConditionalGeneration"},
        describe,
        defaults={"num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 262144, "rms_norm_eps": 1e-5},
        gguf=Gguf("mistral3", derive=from_gguf, interleaved=True),
    )
]
