"""The record that registers a family, and builders for the parts that most families share."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._rope_settings import ROPES, read_rope, rope_section
from dsdpmodels.files._settings import Settings
from dsdpmodels.files.dense import FULL, SLIDING

from ._blocks import Activation, Attention, Block, Mlp, Rope

MAX_LAYERS = 1024
CONVERTED = "converted_from_gguf"
"""A field of the config.json that is derived from a GGUF file, whose tensors may have another layout."""
ACTIVATIONS: Mapping[str, Activation] = {"silu": "silu", "swish": "silu", "gelu_pytorch_tanh": "gelu"}
NOPE = Rope((), 0)
"""No positional encoding."""
LENIENT = "(?!(attention_bias|mlp_bias|quantization_config|use_sliding_window)$).*"
"""`Family.ignored` of the frozen families. Refusing more now would move its models to another engine."""


@dataclass(frozen=True)
class GgufContents:
    """What a GGUF file says about its model."""

    keys: Settings
    """The metadata, without the architecture's prefix."""
    tensors: Collection[str]
    rope_factors: Mapping[str, np.ndarray]
    """The data of the tensors that scale RoPE's frequencies."""


@dataclass(frozen=True)
class Gguf:
    """How llama.cpp's converter stores a family, where that differs from the tables in `_gguf`."""

    architecture: str
    fields: Mapping[str, str] = field(default_factory=dict)
    """config.json fields by GGUF key."""
    derive: Callable[[GgufContents, dict[str, Any]], Mapping[str, Any]] = lambda file, config: {}
    """Returns further fields, given those that were translated directly."""
    tensors: Mapping[str, str] = field(default_factory=dict)
    """The blocks' tensor names by GGUF name, without the layer's prefix."""
    rope_tensors: tuple[str, ...] = ()
    """The `rope_factors` that `derive` reads."""
    interleaved: bool = False
    """Whether query and key heads interleave the two halves that RoPE rotates together."""


@dataclass(frozen=True)
class Family:
    """A model family that the block engine runs."""

    model_types: Mapping[str, str]
    """transformers' class names by `model_type`: the text model first, then multimodal models that contain it."""
    describe: Callable[[Settings], Any]
    """Returns the `Architecture` for a config.json. A setting that it does not read is refused."""
    defaults: Mapping[str, Any] = field(default_factory=dict)
    """transformers' defaults for fields that config.json may lack."""
    ignored: str = ""
    """A pattern for the family's own settings that have no effect on the logits."""
    renames: Mapping[str, str] = field(default_factory=dict)
    """Replacements that turn the tensor names in a folder into those that the blocks read."""
    gguf: Gguf | None = None


def common(s: Settings) -> dict[str, Any]:
    """Return the fields that every `Block` needs."""
    return {"hidden": s.size("hidden_size"), "eps": s.number("norm_eps", s.number("rms_norm_eps", 1e-6))}


def layers(s: Settings, layer: Callable[[int], Sequence[Block]]) -> tuple[tuple[Block, ...], ...]:
    """Return `layer(number)` for each layer."""
    return tuple(tuple(layer(number)) for number in layer_numbers(s))


def layer_numbers(s: Settings) -> range:
    count = int(s["num_hidden_layers"])
    if not 0 < count <= MAX_LAYERS:
        raise UnsupportedModel(f"num_hidden_layers is {count}, but must be 1 to {MAX_LAYERS}")
    return range(count)


def layer_types(s: Settings, default_type: Callable[[int], str], *known: str) -> list[str]:
    """Return each layer's entry of `layer_types`, or `default_type(number)` without it. All must be `known`."""
    numbers = layer_numbers(s)
    types = list(s.get("layer_types") or map(default_type, numbers))
    if unknown := set(types) - set(known):
        raise UnsupportedModel(f"layer_types has {min(unknown)!r}")
    if len(types) != len(numbers):
        raise UnsupportedModel(f"layer_types has {len(types)} entries for {len(numbers)} layers")
    return types


def every(period: int) -> Callable[[int], str]:
    """Return the layer types of a model in which every `period`-th layer has no sliding window."""
    return lambda number: SLIDING if (number + 1) % period else FULL


def window(s: Settings, layer_type: str = SLIDING) -> int:
    """Return a layer's sliding window, or 0 if it has none or no context could exceed it."""
    size = s.size("sliding_window") if s.get("sliding_window") else 0
    return size if layer_type == SLIDING and size < s.size("max_position_embeddings") else 0


def head_dim(s: Settings) -> int:
    return s.size("head_dim", s.size("hidden_size") // s.size("num_attention_heads"))


def rope(
    s: Settings,
    section: Mapping[str, Any] | None = None,
    dims: int = 0,
    kinds: Collection[str] = ROPES,
    ignored: str = "",
    partial: bool = False,
) -> Rope:
    """Return the RoPE of a section of config.json, by default of its only one.

    :param dims: the size of a head, if it is not the usual one.
    :param ignored: a pattern for the section's fields that the caller reads, or that have no effect.
    :param partial: whether transformers applies partial_rotary_factor for this family.
    """
    fields = Settings(rope_section(s) if section is None else section)
    parameters, fraction = read_rope(fields, s, kinds)
    fields.refuse_unread(f"{ignored}|(original_)?max_position_embeddings")
    dims = dims or head_dim(s)
    rotated = int(dims * fraction)
    if rotated < 1 or (rotated != dims and not partial):
        raise UnsupportedModel(f"RoPE rotates {rotated} of a head's {dims} dimensions, which is not supported")
    return Rope(tuple(parameters.items()), rotated)


def attention(s: Settings, rope: Rope, **changes: Any) -> Attention:
    """Return Llama's attention block with these changes."""
    heads = s.size("num_attention_heads")
    sizes = {"heads": heads, "kv_heads": s.size("num_key_value_heads", heads), "head_dim": head_dim(s)}
    fields: dict[str, Any] = {**common(s), **sizes, "norm": "input_layernorm", "rope": rope, **changes}
    return Attention(**fields)


def mlp(s: Settings, **changes: Any) -> Mlp:
    """Return Llama's MLP block with these changes."""
    inner = changes.pop("inner", None) or s.size("intermediate_size")
    fields: dict[str, Any] = {**common(s), "norm": "post_attention_layernorm", "inner": inner, **changes}
    return Mlp(**fields)


def activation(s: Settings, name: str) -> Activation:
    """Return the activation function in the field `name`."""
    s.require(name, *ACTIVATIONS)
    return ACTIVATIONS[s[name]]
