"""Families of dense models that the own engine computes: how files name them, and what their configurations mean."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from dsdpmodels.base import UnsupportedModel

BIASES = {f"attn_{letter}.bias": f"self_attn.{letter}_proj.bias" for letter in "qkv"}
"""Tensors of a layer by the names of GGUF files, and those of Hugging Face."""
HEAD_NORMS = {f"attn_{letter}_norm.weight": f"self_attn.{letter}_norm.weight" for letter in "qk"}


@dataclass(frozen=True)
class Family:
    """A Llama, but for what is said here."""

    architecture: str
    """in config.json"""
    usual: Mapping[str, Any] = field(default_factory=dict)
    """what transformers takes where config.json leaves a field out, as far as that differs from a Llama"""
    window: Literal["", "always", "asked"] = ""
    """whether sliding_window counts: never, for every layer, or for some if use_sliding_window is set"""
    biases: bool = False
    """queries, keys and values get one added"""
    head_norms: bool = False
    """each head of queries and keys is normed"""
    interleaved: bool = False
    """in queries and keys of GGUF files the two halves of a head that rope rotates together are interleaved"""

    @property
    def tensors(self) -> Mapping[str, str]:
        """What a layer has beside that of a Llama, as `BIASES` names it."""
        return (BIASES if self.biases else {}) | (HEAD_NORMS if self.head_norms else {})


FAMILIES = {
    "llama": Family("LlamaForCausalLM", interleaved=True),
    "mistral": Family(
        "MistralForCausalLM",
        {"num_key_value_heads": 8, "max_position_embeddings": 131072, "sliding_window": 4096},
        "always",
        interleaved=True,
    ),
    "qwen2": Family(
        "Qwen2ForCausalLM",
        {"num_key_value_heads": 32, "max_position_embeddings": 32768, "sliding_window": 4096, "max_window_layers": 28},
        "asked",
        biases=True,
    ),
    "qwen3": Family(
        "Qwen3ForCausalLM",
        {
            "num_key_value_heads": 32,
            "head_dim": 128,
            "max_position_embeddings": 32768,
            "sliding_window": 4096,
            "max_window_layers": 28,
        },
        "asked",
        head_norms=True,
    ),
}
"""By `model_type`."""
IN_GGUF = ("llama", "qwen2", "qwen3")
"""Those that GGUF files know, by the same names; a Mistral is a llama there."""
ARCHITECTURES = tuple(family.architecture for family in FAMILIES.values())
MAX_CONTEXT = 8192
"""The shortest sliding window that the own engine takes, as the end of its context. It is less than the default
context: a larger number would send models to another engine, and so change their numeric profile.
"""
FULL, SLIDING = "full_attention", "sliding_attention"


def family_of(config: Mapping[str, Any]) -> Family | None:
    """Of what config.json says; None: it is no family of these, or two at once."""
    architectures, kind = config.get("architectures") or [], config.get("model_type")
    for name, family in FAMILIES.items():
        if architectures == [family.architecture] and kind in (None, name):
            return family
        if not architectures and kind == name:
            return family
    return None


def visible(family: Family, config: Mapping[str, Any], positions: int) -> int:
    """How many of `positions` a path may have for every layer to see all of them.

    Raises UnsupportedModel where those are fewer than people expect, or layers differ: the forward knows no window.
    """
    window = int(config.get("sliding_window") or 0) if family.window else 0
    if family.window == "asked":
        window = _asked(config, window)
    if 0 < window < min(positions, MAX_CONTEXT):
        raise UnsupportedModel(f"sliding_window is {window}")
    return min(window or positions, positions)


def _asked(config: Mapping[str, Any], window: int) -> int:
    """The window of all layers; 0: they have none. Raises UnsupportedModel."""
    asked = config.get("use_sliding_window", False)
    window = window if asked else 0
    first, layers = int(config["max_window_layers"] if window else 0), range(int(config["num_hidden_layers"]))
    kinds = set(config.get("layer_types") or (SLIDING if window and layer >= first else FULL for layer in layers))
    if kinds <= {FULL}:
        return 0
    if kinds != {SLIDING} or not window:
        raise UnsupportedModel(f"use_sliding_window is {asked}, and layers have {' and '.join(sorted(kinds))}")
    return window
