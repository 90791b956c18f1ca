"""Write a transformers model as a GGUF file, laid out as by llama.cpp's converter, to compare engines on one model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from dsdplab.bench._gguf_writer import prefixed, write_file
from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._families import DRAFT_HEAD
from dsdpmodels.files._gguf.export import interleaved


@dataclass(frozen=True, slots=True)
class Family:
    """An architecture's GGUF name, and how its tensors differ from those of transformers."""

    architecture: str
    interleaved: bool = False
    """Whether query and key heads interleave the two halves that RoPE rotates together."""
    norms_plus: int = 0
    """Offset that transformers adds to a norm's weight when applying it."""
    paired: bool = False
    """Whether expert weights are stored as [input, output], with gate and up values interleaved."""


FAMILIES = {
    "llama": Family("llama", interleaved=True),
    "mistral": Family("llama", interleaved=True),
    "mixtral": Family("llama", interleaved=True),
    "smollm3": Family("smollm3", interleaved=True),
    "qwen2": Family("qwen2"),
    "qwen3": Family("qwen3"),
    "qwen3_moe": Family("qwen3moe"),
    "qwen3_5_text": Family("qwen35", norms_plus=1),
    "qwen3_5_moe_text": Family("qwen35moe", norms_plus=1),
    "gemma2": Family("gemma2", norms_plus=1),
    "gemma3_text": Family("gemma3", norms_plus=1),
    "phi3": Family("phi3"),
    "gpt_oss": Family("gpt-oss", paired=True),
}
"""Supported families, by `model_type`."""
DRAFT_HEAD_NAMES = {
    "fc": "eh_proj",
    "pre_fc_norm_embedding": "enorm",
    "pre_fc_norm_hidden": "hnorm",
    "norm": "shared_head_norm",
}
"""Maps the safetensors names of a draft head's tensors outside its layer to their GGUF names."""
FLOAT32_SUFFIXES = (".bias", "mlp.gate.weight", "mlp.router.weight", "conv1d.weight", "shared_expert_gate.weight")
"""Matrices that stay in float32."""
NO_TOKENIZER = {"tokenizer.ggml.model": "none"}
_COPIED_KEYS = {
    "vocab_size": "vocab_size",
    "context_length": "max_position_embeddings",
    "embedding_length": "hidden_size",
    "feed_forward_length": "intermediate_size",
    "attention.head_count": "num_attention_heads",
    "attention.head_count_kv": "num_key_value_heads",
    "attention.layer_norm_rms_epsilon": "rms_norm_eps",
    "expert_used_count": "num_experts_per_tok",
    "expert_feed_forward_length": "moe_intermediate_size",
    "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
    "ssm.conv_kernel": "linear_conv_kernel_dim",
    "ssm.state_size": "linear_key_head_dim",
    "ssm.group_count": "linear_num_key_heads",
    "ssm.time_step_rank": "linear_num_value_heads",
}


def write_gguf_of(
    model: Any,
    path: Path,
    kind: str = "F32",
    head: Mapping[str, Any] | None = None,
    tokenizer: Mapping[str, Any] = NO_TOKENIZER,
) -> None:
    """Write a `PreTrainedModel` as a GGUF file, with matrices of the ggml type `kind`.

    `head` holds a draft head's tensors under their safetensors names, and `tokenizer` the tokenizer's metadata keys.

    Raises UnsupportedModel for a family that is not in `FAMILIES`; ValueError where sizes don't fit the kind.
    """
    from gguf import MODEL_ARCH, MODEL_ARCH_NAMES, get_tensor_name_map

    config = model.config
    if config.model_type not in FAMILIES:
        raise UnsupportedModel(
            f"cannot write {config.model_type} as GGUF: the supported types are {', '.join(FAMILIES)}"
        )
    family = FAMILIES[config.model_type]
    keys = _config_keys(config, family.architecture, config.num_hidden_layers + bool(head))
    number = {name: arch for arch, name in MODEL_ARCH_NAMES.items()}[family.architecture]
    names = get_tensor_name_map(MODEL_ARCH(number), config.num_hidden_layers + 1)
    tensors = {}
    types = {}
    for name, value in _tensors(config, {**model.state_dict(), **(head or {})}, family):
        gguf_name = name if name.startswith("blk.") else names.get_name(name, try_suffixes=(".weight", ".bias"))
        if gguf_name is None:
            raise UnsupportedModel(f"tensor {name!r} has no GGUF equivalent in {family.architecture}")
        tensors[gguf_name] = value
        if value.ndim > 1 and not name.endswith(FLOAT32_SUFFIXES):
            types[gguf_name] = kind
    write_file(path, {**prefixed(family.architecture, keys), **tokenizer}, tensors, types)


def _tensors(config: Any, tensors: Mapping[str, Any], family: Family) -> Iterator[tuple[str, np.ndarray]]:
    for name, tensor in tensors.items():
        value = np.ascontiguousarray(tensor.detach().float().numpy())
        if ".linear_attn." in name:
            yield _convert_delta(name, value, config)
            continue
        if name.startswith(DRAFT_HEAD):
            part, head_layer = name.removeprefix(DRAFT_HEAD), config.num_hidden_layers
            head_name = DRAFT_HEAD_NAMES.get(part.removesuffix(".weight"))
            name = (
                f"blk.{head_layer}.nextn.{head_name}.weight"
                if head_name
                else part.replace("layers.0.", f"model.layers.{head_layer}.")
            )
        if name == "lm_head.weight" and config.tie_word_embeddings:
            continue
        if name.endswith("norm.weight"):
            value = value + np.float32(family.norms_plus)
        if family.interleaved and name.endswith(("q_proj.weight", "k_proj.weight")):
            value = interleaved(value, config.num_attention_heads if "q_proj" in name else config.num_key_value_heads)
        if ".experts." in name:
            yield from _experts(name, value, family.paired)
        else:
            yield name if name.endswith((".weight", ".bias")) else f"{name}.weight", value


def _convert_delta(name: str, value: np.ndarray, c: Any) -> tuple[str, np.ndarray]:
    """Convert a Gated DeltaNet tensor. In GGUF, consecutive value heads cycle through the key heads."""
    heads, part = c.linear_num_value_heads, name.removesuffix(".weight").rpartition(".")[2]
    size = 1 if part in ("in_proj_a", "in_proj_b", "A_log", "dt_bias") else c.linear_value_head_dim
    order = np.arange(heads * size).reshape(c.linear_num_key_heads, -1, size).swapaxes(0, 1).ravel()
    if part == "out_proj":
        value = value[:, order]
    elif part != "norm":
        value = np.concatenate([value[: -len(order)], value[-len(order) :][order]])
    value = -np.exp(value) if part == "A_log" else value.squeeze()
    return name.replace("dt_bias", "dt_proj.bias"), np.ascontiguousarray(value)


def _experts(name: str, value: np.ndarray, paired: bool) -> Iterator[tuple[str, np.ndarray]]:
    """Convert a tensor of all experts, [experts, output, input] or [experts, output], splitting gate from up."""
    stem, kind = (name.removesuffix("_bias"), "bias") if name.endswith("_bias") else (name, "weight")
    if paired and kind == "weight":
        value = value.swapaxes(1, 2)
    if not stem.endswith("gate_up_proj"):
        yield f"{stem}.{kind}", np.ascontiguousarray(value)
        return
    middle = value.shape[1] // 2
    halves = (value[:, ::2], value[:, 1::2]) if paired else (value[:, :middle], value[:, middle:])
    for part, half in zip(("gate_proj", "up_proj"), halves):
        yield f"{stem.removesuffix('gate_up_proj')}{part}.{kind}", np.ascontiguousarray(half)


def _config_keys(c: Any, architecture: str, blocks: int) -> dict[str, Any]:
    size = getattr(c, "head_dim", None) or c.hidden_size // c.num_attention_heads
    ropes = c.rope_parameters
    full = ropes.get("full_attention", ropes)
    if full["rope_type"] != "default":
        raise UnsupportedModel(f"RoPE type {full['rope_type']!r} cannot be written to a GGUF file")
    keys = {key: getattr(c, name, None) for key, name in _COPIED_KEYS.items()}
    keys |= {
        "block_count": blocks,
        "attention.key_length": size,
        "attention.value_length": size,
        "rope.dimension_count": int(size * full.get("partial_rotary_factor", 1.0)),
        "rope.freq_base": float(full["rope_theta"]),
        "expert_count": getattr(c, "num_local_experts", None) or getattr(c, "num_experts", None) or None,
    }
    for key in ("attn_logit_softcapping", "final_logit_softcapping"):
        if getattr(c, key, None) is not None:
            keys[key] = float(getattr(c, key))
    if "sliding_attention" in ropes:
        keys["rope.freq_base_swa"] = float(ropes["sliding_attention"]["rope_theta"])
    if getattr(c, "sliding_window", None) and getattr(c, "use_sliding_window", True):
        if architecture == "llama":
            raise UnsupportedModel(
                f"{c.model_type} with a sliding window cannot be written as GGUF: llama.cpp would ignore the window"
            )
        keys["attention.sliding_window"] = c.sliding_window
    if hasattr(c, "linear_value_head_dim"):
        keys["ssm.inner_size"] = c.linear_num_value_heads * c.linear_value_head_dim
        keys["full_attention_interval"] = c.layer_types.index("full_attention") + 1
        keys["rope.dimension_sections"] = [*full["mrope_section"], 0]
        keys["nextn_predict_layers"] = blocks - c.num_hidden_layers
    if c.model_type == "gpt_oss":
        keys["expert_feed_forward_length"] = c.intermediate_size
    return keys
