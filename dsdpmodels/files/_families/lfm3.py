"""LFM3: LFM2 with sliding windows, proportional RoPE, a gate for each head, and norms around each block."""

from __future__ import annotations

from dsdpmodels.files._settings import Settings
from dsdpmodels.files.dense import FULL, SLIDING

from ._architecture import Architecture
from ._blocks import Block, ShortConv
from ._family import Family, attention, common, layer_types, layers, mlp, rope, window
from .lfm2 import CONV, DEFAULTS, IGNORED, RENAMES

ROPES = {
    SLIDING: {"rope_theta": 1e4},
    FULL: {"rope_type": "proportional", "partial_rotary_factor": 0.5, "rope_theta": 1e6},
}


def _usual_type(number: int) -> str:
    return FULL if number % 4 == 2 else SLIDING if number % 4 == 0 and number else CONV


def describe(s: Settings) -> Architecture:
    types = layer_types(s, _usual_type, FULL, SLIDING, CONV)
    after_mixer, after_mlp = ("post_operator_norm", "post_ffn_norm") if s["use_sandwich_norm"] else ("", "")
    gate = "head" if s["use_attention_gate"] else ""
    conv = ShortConv(**common(s), norm="input_layernorm", post_norm=after_mixer, taps=s.size("conv_L_cache"))

    def mixer(kind: str) -> Block:
        if kind == CONV:
            return conv
        positions = rope(s, s.get("rope_parameters", ROPES)[kind], kinds=("default", "proportional"))
        return attention(s, positions, window=window(s, kind), head_norms=True, gate=gate, post_norm=after_mixer)

    return Architecture(layers(s, lambda n: [mixer(types[n]), mlp(s, post_norm=after_mlp)]))


FAMILIES = [
    Family(
        {"lfm3": "Lfm3ForCausalLM"},
        describe,
        DEFAULTS
        | {"num_key_value_heads": 4, "head_dim": 128, "conv_L_cache": 7, "sliding_window": 256}
        | {"use_sandwich_norm": True, "use_attention_gate": True},
        IGNORED,
        RENAMES | {".g_proj.": ".gate_proj."},
    )
]
