"""Read the configuration of any model family in transformers, and check whether it can run draft trees."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING, MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, AutoConfig

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._unsupported import unsupported_setting
from dsdpmodels.files.hf_files import read_json

from ._published import dequantize_on_load
from .experts import NAME as EXPERTS
from .quiet import quietly

ATTENTIONS = frozenset({"full_attention", "sliding_attention"})
OTHER_LAYER_TYPES = frozenset({"linear_attention", "conv", "hybrid", "hybrid_sliding", "mlp", "moe"})
"""Other `layer_types` that may support draft trees, subject to the load-time check (`check.Reference`). That check
cannot judge the remaining types, such as chunked attention, whose effect appears only after thousands of positions."""
RECURRENT_FAMILIES = frozenset({"rwkv", "xlstm"})
"""The recurrent families whose configuration has no `layer_types`."""
INDEXED_FAMILY = "qwen4_exp_text"
"""The only family whose indexed attention is patched for draft trees (see `_lookback`)."""
MAX_LAYERS = 1024
MIN_LAYERS = 2  # minimum layers that `shallow` keeps
GGUF_ADVICE = "; use a GGUF file of the model instead, as in `--model ORG/NAME-GGUF:Q4_K_M`"
"""Advice appended to the error for an unsupported architecture."""


def read_config(directory: Path) -> Any:
    """Return the configuration in a directory. Raises UnsupportedModel, with the file's path, if it is unsupported."""
    path = directory / "config.json"
    raw = read_json(path)
    try:
        return config_of(raw, directory)
    except UnsupportedModel as error:
        raise UnsupportedModel(f"{path}: {error}{GGUF_ADVICE}") from error


def config_of(raw: Mapping[str, Any], directory: Path) -> Any:
    """Like :func:`read_config`, without the path and advice in errors. `raw`: the content of config.json."""
    family = raw.get("model_type")
    if not isinstance(family, str) or family not in CONFIG_MAPPING:
        own = ": it needs the model's custom code, which is never run" if "auto_map" in raw else ""
        raise UnsupportedModel(f"transformers does not know the model type {family!r}{own}")
    if why := unsupported_setting(raw):
        raise UnsupportedModel(why)
    if any(isinstance(count, int) and count > MAX_LAYERS for count in _layer_counts(raw)):
        raise UnsupportedModel(f"this {family} model has more than {MAX_LAYERS} layers, which is not supported")
    try:
        with quietly():
            config = AutoConfig.from_pretrained(directory, trust_remote_code=False, local_files_only=True)
            types = set(getattr(config.get_text_config(), "layer_types", None) or ())
    except Exception as error:  # a validation error, a missing attribute, or anything else from a family's code
        raise UnsupportedModel(f"not a configuration of {family}: {error}") from error
    kind = model_class(config)
    if kind is None:
        raise UnsupportedModel(f"{family} is not a causal language model")
    if (others := types - ATTENTIONS - OTHER_LAYER_TYPES) and config.get_text_config().model_type != INDEXED_FAMILY:
        raise UnsupportedModel(f"{family} has layers that can't follow a draft tree: {', '.join(sorted(others))}")
    if not kind._can_set_attn_implementation():
        raise UnsupportedModel(f"the attention of {family} does not go through transformers' AttentionInterface")
    dequantize_on_load(config)
    return config


def _layer_counts(raw: Mapping[str, Any]) -> Iterator[Any]:
    for name, value in raw.items():
        if isinstance(value, Mapping):
            yield from _layer_counts(value)
        elif name.endswith(("layers", "n_layer", "depth")):
            yield value


def model_class(config: Any) -> Any:
    """Return the causal language model class for a configuration, or None."""
    found = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
    if found is None and not config.is_encoder_decoder:  # a multimodal model without a text-only class
        found = MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING.get(type(config), None)
    return found[0] if isinstance(found, tuple) else found


def is_recurrent(config: Any) -> bool:
    """Return whether the model has recurrent layers, on this or any other pipeline stage."""
    text = config.get_text_config()
    types = getattr(text, "layer_types", None)
    return bool(set(types) - ATTENTIONS) if types else text.model_type in RECURRENT_FAMILIES


@contextmanager
def shallow(decoder: Any, share: float = 0.0) -> Iterator[None]:
    """Temporarily run only a decoder's first layers: the fraction `share`, and at least one layer of each kind.

    Layers with the same structure run the same code and kernels, so the rest need no testing.
    """
    lists = [each for each in decoder.children() if isinstance(each, torch.nn.ModuleList)]
    types = getattr(decoder.config, "layer_types", None) or ()
    local = {number: each for number, each in enumerate(max(lists, key=len, default=())) if [*each.parameters()]}
    layers, kinds = [*local.values()], [(repr(each), types[number : number + 1]) for number, each in local.items()]
    count = max([MIN_LAYERS, int(len(layers) * share), *(kinds.index(kind) + 1 for kind in kinds)])
    saved: dict[str, Any] = {}
    hooks = [last.register_forward_hook(lambda _, __, out: saved.update(out=out)) for last in layers[count - 1 : count]]
    for layer in layers[count:]:
        layer.forward = lambda *_, **__: saved["out"]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()
        for layer in layers[count:]:
            del layer.forward


def context_limit(config: Any, wanted: int) -> int:
    """Return the maximum context length, up to `wanted`, within which a position's encoding is fixed.

    Some RoPE types change all frequencies once *any* row of a batch is beyond a certain position.
    """
    text = config.get_text_config()
    limits = [wanted, getattr(text, "max_position_embeddings", None)]
    for rope in _ropes(text):
        if rope["rope_type"] == "longrope" and rope["short_factor"] != rope["long_factor"]:
            limits.append(rope.get("original_max_position_embeddings"))
    return min(limit for limit in limits if limit)


def _ropes(text: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the RoPE parameters: one set for all layers, or one per layer type."""
    found = getattr(text, "rope_parameters", None) or {}
    for rope in (found, *found.values()):
        if isinstance(rope, Mapping) and "rope_type" in rope:
            yield rope


def set_experts(whole: Any) -> None:
    """Make the model compute its experts in fixed blocks (see `experts`). A family without this option keeps its own
    implementation, and the probe tests whether that is batch-invariant.
    """
    if whole._can_set_experts_implementation():
        whole.set_experts_implementation(EXPERTS)
