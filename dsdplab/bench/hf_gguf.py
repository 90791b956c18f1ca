"""Write a transformers model as a GGUF file, laid out as by llama.cpp's converter, to compare engines on one model."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from dsdplab.bench._gguf_writer import add_keys, finish
from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._families import DRAFT_HEAD
from dsdpmodels.files._gguf.export import interleaved
from dsdpmodels.llamacpp.quantise import quantise

if TYPE_CHECKING:
    from gguf import GGUFWriter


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
    from gguf import MODEL_ARCH, MODEL_ARCH_NAMES, GGMLQuantizationType, GGUFWriter, get_tensor_name_map

    config = model.config
    if config.model_type not in FAMILIES:
        raise UnsupportedModel(
            f"cannot write {config.model_type} as GGUF: the supported types are {', '.join(FAMILIES)}"
        )
    family = FAMILIES[config.model_type]
    writer = GGUFWriter(path, family.architecture)
    _add_config(writer, config, config.num_hidden_layers + bool(head))
    add_keys(writer, tokenizer)
    number = {name: arch for arch, name in MODEL_ARCH_NAMES.items()}[family.architecture]
    names = get_tensor_name_map(MODEL_ARCH(number), config.num_hidden_layers + 1)
    matrix_type = GGMLQuantizationType[kind]
    for name, value in _tensors(config, {**model.state_dict(), **(head or {})}, family):
        gguf_name = name if name.startswith("blk.") else names.get_name(name, try_suffixes=(".weight", ".bias"))
        if gguf_name is None:
            raise UnsupportedModel(f"tensor {name!r} has no GGUF equivalent in {family.architecture}")
        if value.ndim == 1 or name.endswith(FLOAT32_SUFFIXES) or kind == "F32":
            writer.add_tensor(gguf_name, value)
        else:
            writer.add_tensor(gguf_name, quantise(value, matrix_type), raw_dtype=matrix_type)
    finish(writer)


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


def _add_config(writer: GGUFWriter, c: Any, blocks: int) -> None:
    size = getattr(c, "head_dim", None) or c.hidden_size // c.num_attention_heads
    ropes = c.rope_parameters
    full = ropes.get("full_attention", ropes)
    if full["rope_type"] != "default":
        raise UnsupportedModel(f"RoPE type {full['rope_type']!r} cannot be written to a GGUF file")
    writer.add_vocab_size(c.vocab_size)
    writer.add_context_length(c.max_position_embeddings)
    writer.add_embedding_length(c.hidden_size)
    writer.add_block_count(blocks)
    writer.add_feed_forward_length(c.intermediate_size)
    writer.add_head_count(c.num_attention_heads)
    writer.add_head_count_kv(c.num_key_value_heads)
    writer.add_key_length(size)
    writer.add_value_length(size)
    writer.add_rope_dimension_count(int(size * full.get("partial_rotary_factor", 1.0)))
    writer.add_rope_freq_base(float(full["rope_theta"]))
    writer.add_layer_norm_rms_eps(c.rms_norm_eps)
    if "sliding_attention" in ropes:
        writer.add_rope_freq_base_swa(float(ropes["sliding_attention"]["rope_theta"]))
    if getattr(c, "sliding_window", None) and getattr(c, "use_sliding_window", True):
        if writer.arch == "llama":
            raise UnsupportedModel(
                f"{c.model_type} with a sliding window cannot be written as GGUF: llama.cpp would ignore the window"
            )
        writer.add_sliding_window(c.sliding_window)
    for key, add in (
        ("attn_logit_softcapping", writer.add_attn_logit_softcapping),
        ("final_logit_softcapping", writer.add_final_logit_softcapping),
        ("num_experts_per_tok", writer.add_expert_used_count),
        ("moe_intermediate_size", writer.add_expert_feed_forward_length),
        ("shared_expert_intermediate_size", writer.add_expert_shared_feed_forward_length),
        ("linear_conv_kernel_dim", writer.add_ssm_conv_kernel),
        ("linear_key_head_dim", writer.add_ssm_state_size),
        ("linear_num_key_heads", writer.add_ssm_group_count),
        ("linear_num_value_heads", writer.add_ssm_time_step_rank),
    ):
        if getattr(c, key, None) is not None:
            add(getattr(c, key))
    if hasattr(c, "linear_value_head_dim"):
        writer.add_ssm_inner_size(c.linear_num_value_heads * c.linear_value_head_dim)
        writer.add_full_attention_interval(c.layer_types.index("full_attention") + 1)
        writer.add_rope_dimension_sections([*full["mrope_section"], 0])
        writer.add_nextn_predict_layers(blocks - c.num_hidden_layers)
    if c.model_type == "gpt_oss":
        writer.add_expert_feed_forward_length(c.intermediate_size)
    if experts := getattr(c, "num_local_experts", None) or getattr(c, "num_experts", None):
        writer.add_expert_count(experts)
