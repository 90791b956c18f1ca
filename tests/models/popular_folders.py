"""Tiny random models of popular architectures, in their published Hugging Face folder layouts."""

from __future__ import annotations

import copy
import json
import warnings
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from dsdplab.bench.random_models import VOCABULARY, write_folder
from dsdpmodels.pytorch import quietly

Tensors = dict[str, torch.Tensor]
WIDTH = 64
SHAPE = {
    "vocab_size": VOCABULARY, "hidden_size": WIDTH, "intermediate_size": 96, "num_hidden_layers": 4, "head_dim": 32,
    "num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 4096, "initializer_range": 0.12,
    "bos_token_id": 1, "eos_token_id": VOCABULARY - 1, "pad_token_id": 0,
}  # fmt: skip
WINDOWS = {"sliding_window": 32, "layer_types": ["sliding_attention", "full_attention"] * 2}
# Gates with three or six values per row leave a remainder after the last full vector, like real ones with 48.
GATED_DELTANET = {
    "layer_types": ["linear_attention", "full_attention"] * 2, "linear_key_head_dim": 16, "linear_value_head_dim": 24,
    "linear_num_key_heads": 3, "linear_num_value_heads": 6,
}  # fmt: skip
MROPE = {"rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.5, "mrope_section": [3, 3, 2]}
QWEN = GATED_DELTANET | {"rope_parameters": MROPE}
EXPERTS = {"num_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
SHARED_EXPERTS = EXPERTS | {"shared_expert_intermediate_size": 32}
ROUTED = {"n_routed_experts": 5, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
MAMBA = {"mamba_n_heads": 8, "mamba_d_head": 16, "mamba_d_state": 24, "mamba_chunk_size": 16}
GEMMA = WINDOWS | {"global_head_dim": 64, "final_logit_softcapping": 30.0, "vocab_size_per_layer_input": VOCABULARY}
LARGE_GEMMA = GEMMA | {"hidden_size_per_layer_input": 0, "attention_k_eq_v": True, "num_global_key_value_heads": 1}
TOWER = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
QWEN_TOWER = {"hidden_size": 32, "intermediate_size": 32, "depth": 1, "num_heads": 2, "out_hidden_size": WIDTH}
GEMMA_TOWER = TOWER | {"num_key_value_heads": 2, "head_dim": 16, "position_embedding_size": 16}
E2M1 = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, -0.0, -0.5, -1, -1.5, -2, -3, -4, -6])
"""MXFP4 values, indexed by their four-bit code."""


def mxfp4(tensors: Tensors) -> tuple[Tensors, dict[str, Any]]:
    """Quantize experts like gpt-oss: four bits, with a power-of-two scale per 32. Rounds `tensors` to match."""
    stored = dict(tensors)
    for name in [name for name in tensors if name.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        experts, columns, rows = stored.pop(name).shape
        codes = torch.randint(16, (experts, rows, columns // 32, 32))
        powers = torch.randint(-6, -3, codes.shape[:3])
        stored[f"{name}_blocks"] = (codes[..., ::2] + 16 * codes[..., 1::2]).to(torch.uint8)
        stored[f"{name}_scales"] = (127 + powers).to(torch.uint8)
        tensors[name] = (E2M1[codes] * 2.0 ** powers[..., None]).flatten(2).mT.bfloat16().contiguous()
    return stored, {"quant_method": "mxfp4", "modules_to_not_convert": ["model.layers.*.self_attn", "lm_head"]}


def fp8(block: int | None) -> Callable[[Tensors], tuple[Tensors, dict[str, Any]]]:
    """Return an FP8 quantizer with a scale per square block (like Qwen) or per matrix (like Devstral)."""

    def quantise(tensors: Tensors) -> tuple[Tensors, dict[str, Any]]:
        stored = dict(tensors)
        for name in [name for name in tensors if ".mlp." in name and name.endswith("_proj.weight")]:
            rows, columns = tensors[name].shape
            scales = 2.0 ** torch.randint(-9, -6, (rows // block, columns // block) if block else ())
            each = scales.repeat_interleave(block, 0).repeat_interleave(block, 1) if block else scales
            stored[name], stored[f"{name}_scale_inv"] = (tensors[name] / each).to(torch.float8_e4m3fn), scales
            tensors[name] = (stored[name].float() * each).bfloat16()
            if not block:
                stored[name.replace(".weight", ".activation_scale")] = torch.tensor(0.1)
        how = {"weight_block_size": block and [block, block], "activation_scheme": "dynamic" if block else "static"}
        return stored, {"quant_method": "fp8", **how}

    return quantise


@dataclass(frozen=True)
class Spec:
    family: str
    text: dict[str, Any] = field(default_factory=dict)
    """text config fields in addition to `SHAPE`"""
    outer_config: dict[str, Any] | None = None
    """the outer config of a vision model"""
    quantise: Callable[[Tensors], tuple[Tensors, dict[str, Any]]] | None = None


HYBRIDS = {
    "qwen3.8-27b": Spec("qwen3_5", QWEN, {"vision_config": QWEN_TOWER}),
    "qwen3.6-35b-a3b": Spec("qwen3_5_moe", QWEN | SHARED_EXPERTS, {"vision_config": QWEN_TOWER}),
    "lfm2.5-8b-a1b": Spec("lfm2_moe", EXPERTS | {"layer_types": ["conv", "full_attention"] * 2, "num_dense_layers": 1}),
    "nemotron-3-nano": Spec("nemotron_h", ROUTED | {
        "hybrid_override_pattern": "ME*EME", "num_hidden_layers": 6, "mamba_num_heads": 6, "mamba_head_dim": 16,
        "ssm_state_size": 24, "n_groups": 2, "moe_shared_expert_intermediate_size": 32, "chunk_size": 16,
    }),
    "granite-4.0-h": Spec("granitemoehybrid", MAMBA | {
        "layer_types": ["mamba", "attention"] * 2, "num_local_experts": 4, "shared_intermediate_size": 32,
        "attention_multiplier": 0.2, "position_embedding_type": "nope", "head_dim": 16,
    }),
    "qwen3.8-flash-next": Spec("qwen4_exp", QWEN | SHARED_EXPERTS | {
        "hc_lowrank": 16, "indexer_n_heads": 8, "indexer_kv_heads": 1, "indexer_head_dim": 32, "indexer_budget": 32,
        "indexer_compress_ratio": 4, "ple_layer_ids": [1], "ngram_vocab_size_base": 200, "split_ngram_parts": 2,
    }, {"vision_config": QWEN_TOWER}),
    "inkling-2-mini": Spec("inkling2", ROUTED | {
        "layer_types": ["hybrid_sliding", "hybrid"] * 2, "unpadded_vocab_size": VOCABULARY, "swa_head_dim": 32,
        "swa_num_attention_heads": 4, "swa_num_key_value_heads": 2, "sliding_window_size": 32, "rel_extent": 48,
        "log_scaling_n_floor": 40, "n_layers_per_attn_res_block": 2, "intermediate_size": 32,
    }, {"vision_config": TOWER | {"text_hidden_size": WIDTH}}),
    "falcon-h1": Spec("falcon_h1", MAMBA | {"mamba_d_ssm": 128, "lm_head_multiplier": 0.5}),
    "mamba-2": Spec("mamba2", {"num_heads": 4, "state_size": 24, "n_groups": 2, "chunk_size": 16}),
}  # fmt: skip
OTHERS = {
    "gemma-4-26b-a4b": Spec("gemma4", LARGE_GEMMA | {
        "enable_moe_block": True, "num_experts": 5, "top_k_experts": 2, "moe_intermediate_size": 32,
    }, {"vision_config": GEMMA_TOWER}),
    "gemma-4-31b": Spec("gemma4", LARGE_GEMMA, {"vision_config": GEMMA_TOWER}),
    # The square root of this width scales an embedding. As in the real model it is an integer, so it is exact.
    "gemma-4-e4b": Spec("gemma4", GEMMA | {"hidden_size_per_layer_input": 64, "num_kv_shared_layers": 2}, {
        "vision_config": GEMMA_TOWER,
        "audio_config": {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2, "output_proj_dims": 32},
    }),
    "gemma-3-12b": Spec("gemma3", WINDOWS, {
        "vision_config": TOWER | {"image_size": 28, "patch_size": 14}, "mm_tokens_per_image": 4,
    }),
    "gpt-oss-20b": Spec("gpt_oss", WINDOWS | {
        "num_local_experts": 4, "num_experts_per_tok": 2, "max_position_embeddings": 131072,
    }, None, mxfp4),
    "devstral-small-2": Spec("mistral3", {"model_type": "ministral3", "max_position_embeddings": 262144}, {
        "vision_config": TOWER | {"model_type": "pixtral", "head_dim": 16},
    }, fp8(None)),
    "qwen3.6-35b-a3b-fp8": Spec("qwen3_5_moe", QWEN | SHARED_EXPERTS, {"vision_config": QWEN_TOWER}, fp8(16)),
    "muse-glimmer-30b": Spec("muse_glimmer", WINDOWS, {
        "vision_config": TOWER, "out_hidden_size": 128, "projector_hidden_size": 32,
    }),
    "glm-4.7-flash": Spec("glm4_moe_lite", ROUTED | {
        "num_key_value_heads": 4, "kv_lora_rank": 32, "q_lora_rank": 32, "qk_rope_head_dim": 32, "qk_nope_head_dim": 16,
        "v_head_dim": 32,
    }),
    "laguna-xs": Spec("laguna", WINDOWS | SHARED_EXPERTS),
    "qwen3-coder-30b": Spec("qwen3_moe", EXPERTS),
    "qwen3-8b": Spec("qwen3"),
    "qwen2.5-coder-7b": Spec("qwen2"),
    "llama-3.1-8b": Spec("llama"),
}  # fmt: skip
KINDS = HYBRIDS | OTHERS
UNSPLITTABLE = ("qwen3.8-flash-next", "inkling-2-mini", "gemma-4-e4b")
"""These cannot be split, because their layers pass on more than one hidden state."""


def _auto(kind: Spec) -> Any:
    return AutoModelForCausalLM if kind.outer_config is None else AutoModelForImageTextToText


def write(name: str, folder: Path, seed: int = 1, **changes: Any) -> Path:
    """Write a bfloat16 model folder. `changes` overrides its text config.

    A quantized model has its dequantized weights in the subfolder `plain`.
    """
    kind = KINDS[name]
    text = SHAPE | kind.text | changes
    fields = copy.deepcopy(text if kind.outer_config is None else {"text_config": text, **kind.outer_config})
    torch.manual_seed(seed)
    with quietly(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model = _auto(kind).from_config(AutoConfig.for_model(kind.family, **fields))
    for path, weight in model.named_parameters():
        if path.endswith("A_log"):  # heads that remember for hundreds of positions, as trained ones do
            weight.data = torch.linspace(-6, 0, len(weight))
        elif weight.ndim == 1 or not weight.any():  # ones and zeros would hide an unused weight
            weight.data += 0.1 * torch.randn_like(weight)
    write_folder(model.bfloat16(), folder)
    if kind.quantise is not None:
        write_folder(model, folder / "plain")
        tensors = {name: value.clone() for name, value in load_file(folder / "model.safetensors").items()}
        stored, quant_config = kind.quantise(tensors)
        save_file(stored, folder / "model.safetensors", {"format": "pt"})
        save_file(tensors, folder / "plain" / "model.safetensors", {"format": "pt"})
        (folder / "config.json").write_text(json.dumps(config_of(folder) | {"quantization_config": quant_config}))
    return folder


def config_of(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "config.json").read_text())


def load_reference_model(name: str, folder: Path) -> Any:
    """Load the model in float32 with unmodified transformers."""
    kind = KINDS[name]
    with quietly():
        return _auto(kind).from_pretrained(folder / "plain" if kind.quantise else folder, dtype=torch.float32).eval()
