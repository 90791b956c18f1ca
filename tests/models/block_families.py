"""Tiny random models of the block engine's families, with every special feature switched on."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch

from dsdplab.bench.random_models import VOCABULARY, random_model, write_folder
from dsdpmodels.files.models_store import ModelFiles, locate
from tests.models import popular_gguf as gguf
from tests.models.popular_gguf import LAYOUTS, derived

TEXT = np.random.default_rng(5).integers(0, VOCABULARY, 90).tolist()
"""Longer than every window and every original context length below."""
FULL, SLIDING = "full_attention", "sliding_attention"
WINDOWS = {"num_hidden_layers": 4, "sliding_window": 21, "layer_types": [SLIDING, FULL] * 2, "head_dim": 64}
YARN = {"rope_type": "yarn", "rope_theta": 1e4, "factor": 8.0, "original_max_position_embeddings": 32}
LONGROPE = {
    "rope_type": "longrope",
    "rope_theta": 1e4,
    "partial_rotary_factor": 0.75,
    "short_factor": [1.0] * 24,
    "long_factor": [1 + n / 4 for n in range(24)],
}
GRANITE = {"attention_multiplier": 0.05, "residual_multiplier": 0.22, "embedding_multiplier": 12, "logits_scaling": 4}
GEMMA4 = WINDOWS | {"global_head_dim": 128, "final_logit_softcapping": 3.0, "hidden_size_per_layer_input": 0}
LFM2 = {"num_hidden_layers": 4, "layer_types": ["conv", FULL] * 2}
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    "smollm3": ("smollm3", {}),
    "phi-4": ("phi3", {"sliding_window": 40}),
    "phi-4-mini": ("phi3", {"rope_parameters": LONGROPE, "original_max_position_embeddings": 32}),
    "granite-3": ("granite", GRANITE),
    "granite-3-moe": ("granitemoe", GRANITE | {"num_local_experts": 4, "num_experts_per_tok": 2}),
    "granite-4": (
        "granitemoehybrid",
        GRANITE
        | {"layer_types": [FULL] * 2, "num_local_experts": 0, "shared_intermediate_size": 384}
        | {"position_embedding_type": "rope"},
    ),
    "ministral-3": (
        "ministral3",
        {"head_dim": 64, "rope_parameters": YARN | {"mscale": 1.0, "mscale_all_dim": 1.0, "llama_4_scaling_beta": 0.3}},
    ),
    "qwen3-yarn": ("qwen3", {"rope_parameters": YARN}),
    "qwen3-moe-yarn": ("qwen3_moe", {"rope_parameters": YARN | {"beta_fast": 4.0}}),
    "gemma-3": (
        "gemma3_text",
        WINDOWS
        | {"query_pre_attn_scalar": 80, "final_logit_softcapping": 3.0}
        | {"rope_parameters": {FULL: {"rope_type": "linear", "factor": 8.0}, SLIDING: {"rope_type": "default"}}},
    ),
    "gemma-4-31b": ("gemma4_text", GEMMA4 | {"attention_k_eq_v": True, "num_global_key_value_heads": 1}),
    "gemma-4-e2b": (
        "gemma4_text",
        GEMMA4
        | {"hidden_size_per_layer_input": 64, "vocab_size_per_layer_input": VOCABULARY}
        | {"num_kv_shared_layers": 2, "use_double_wide_mlp": True},
    ),
    "gemma-4-26b": (
        "gemma4_text",
        GEMMA4 | {"enable_moe_block": True, "num_experts": 4, "top_k_experts": 2, "moe_intermediate_size": 64},
    ),
    "lfm2": ("lfm2", LFM2),
    "lfm2-moe": (
        "lfm2_moe",
        LFM2
        | {"num_dense_layers": 1, "num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
        | {"routed_scaling_factor": 1.5},
    ),
    "lfm3": ("lfm3", WINDOWS | {"layer_types": ["conv", FULL, "conv", SLIDING]}),
    "gpt-oss": ("gpt_oss", {"sliding_window": 21, "rope_parameters": YARN | {"truncate": False}, "swiglu_limit": 1.5}),
}
"""(`model_type`, config.json fields) by the name of a published model with these features."""

_SHORT_YARN = gguf.YARN | {"rope.scaling.original_context_length": 32, "rope.freq_base": 1e4}
_GRANITE_KEYS = {"attention.scale": 0.05, "logit_scale": 4.0}
FILES = {name: LAYOUTS[name] for name in ("gemma-4-26b-a4b", "gemma-4-31b", "gemma-4-e4b", "lfm2.5-8b-a1b")} | {
    "smollm3": derived("smollm3-3b", "smaug-bpe", range(4)),
    "phi-4-mini": derived("phi-4-mini", "gpt-4o", range(2), {"rope.scaling.original_context_length": 32}),
    "granite": derived("ollama:granite3.3:2b", "dbrx", range(2), _GRANITE_KEYS),
    "granite-4": derived("granite-4.0-micro", "dbrx", range(2), _GRANITE_KEYS),
    "granite-moe": derived("granite-3.1-1b-a400m", "refact", range(2), _GRANITE_KEYS),
    "ministral-3": derived("ministral-3-8b", "tekken", range(2), _SHORT_YARN | {"attention.temperature_scale": 0.3}),
    "qwen3-yarn": derived("ollama:qwen3:8b", "qwen2", range(2), _SHORT_YARN),
    "gemma-3": derived("gemma-3-12b", "gemma3", range(6)),
    "lfm2": derived("lfm2.5-1.2b", "lfm2", [1, 2, 4, 5]),
    "gpt-oss-20b": LAYOUTS["gpt-oss-20b"],
}
"""Shrunk published headers, with the settings exaggerated that would otherwise need a long text to matter."""


@dataclass
class Tiny:
    """One entry of `CASES`, in transformers and as a folder."""

    name: str
    root: Path

    @cached_property
    def model(self) -> Any:
        family, fields = CASES[self.name]
        model = random_model(family, **fields)
        for name, tensor in model.state_dict().items():
            if name.endswith(("layer_scalar", "expert_bias", "_proj_bias")):  # These start as ones or zeros.
                tensor += 0.2 * torch.randn_like(tensor)
            if family == "gemma4_text" and name.endswith("q_norm.weight"):
                tensor /= 8  # It does not scale scores, so random weights would magnify rounding errors.
            tensor.copy_(tensor.bfloat16())
        return model

    @cached_property
    def folder(self) -> ModelFiles:
        write_folder(self.model, self.root)
        return locate(str(self.root))

    @cached_property
    @torch.inference_mode()
    def logits(self) -> np.ndarray:
        """What transformers computes after each position of `TEXT`."""
        return self.model(input_ids=torch.tensor([TEXT]), use_cache=False).logits[0].numpy()
