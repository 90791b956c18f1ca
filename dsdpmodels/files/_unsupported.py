"""Metadata that changes what a model computes, and that llama.cpp or transformers would silently ignore.

Each check returns the reason for refusing the model, or an empty string.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

_ROTATION = re.compile(r"(?!general\.|tokenizer\.).*(hadamard|rotation|rotated)", re.IGNORECASE)
_SUPPORTED: dict[str, tuple[Any, ...]] = {"is_causal": (True,), "compression_config": ({},)}
"""Values of config.json that the engines implement. A missing field and null are always supported."""
_SUPPORTED_IN_QWEN = {"output_gate_type": ("silu", "swish"), "attn_output_gate": (True,)}
_MLX_TENSOR = re.compile(r"language_model\.model\..*\.linear_attn\.|.*\.switch_(mlp|glu)\.")


def text_fields(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the fields of a config.json, merged with its `text_config`."""
    inner = config.get("text_config")
    return {**config, **inner} if isinstance(inner, Mapping) else config


def unsupported_key(fields: Mapping[str, Any]) -> str:
    """Check the keys of a GGUF file. Other unknown keys pass, since many publishers add notes of their own."""
    for key, value in fields.items():
        if _ROTATION.match(key) and value and value != "none":
            return (
                f"its key {key!r} says that the weights are stored in a rotated basis, which no engine supports. "
                "Use a file of the model without that rotation"
            )
    return ""


def unsupported_setting(config: Mapping[str, Any]) -> str:
    """Check a config.json, including its `text_config`."""
    fields = text_fields(config)
    gated = str(fields.get("model_type")).startswith(("qwen3_5", "qwen3_next"))
    for name, values in (_SUPPORTED | (_SUPPORTED_IN_QWEN if gated else {})).items():
        if fields.get(name) not in (None, *values):
            return f"{name} is {fields[name]!r:.60}, which no engine supports for this architecture"
    if fields.get("quantization") and not fields.get("quantization_config"):
        return "quantization is set, as in folders quantised by MLX"
    return ""


def mlx_layout(tensors: Iterable[str]) -> str:
    """Check the tensor names of a folder. MLX rearranges experts and recurrent layers, even without quantisation."""
    name = next(filter(_MLX_TENSOR.match, tensors), "")
    return name and f"tensor {name!r} is in the layout of MLX. Use the original model, or a GGUF file of it"
