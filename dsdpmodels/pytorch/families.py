"""What transformers' many families have in common, and which of them can follow the paths of a draft tree."""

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

from ._published import widen
from .experts import NAME as EXPERTS
from .quiet import quietly

ATTENTIONS = frozenset({"full_attention", "sliding_attention"})
OTHERS = frozenset({"linear_attention", "conv", "hybrid", "hybrid_sliding", "mlp", "moe"})
"""The other `layer_types` that may follow paths; whether a family's do is seen at load (`check.Reference`). That check
cannot judge the rest, such as chunked attention, which shows only after thousands of positions."""
INDEXED = "qwen4_exp_text"
"""The one family whose indexed attention is led along paths (see `_lookback`)."""
MOST_LAYERS = 1024
FEWEST_LAYERS = 2  # of a shallow model
GGUF = "; take a GGUF file of the model instead, as in `--model ORG/NAME-GGUF:Q4_K_M`"
"""Ends the refusal of a model for what it is."""


def read_config(directory: Path) -> Any:
    """The folder's configuration, of a family that can serve. Raises UnsupportedModel, which names it."""
    path = directory / "config.json"
    raw = read_json(path)
    try:
        return config_of(raw, directory)
    except UnsupportedModel as error:
        raise UnsupportedModel(f"{path}: {error}{GGUF}") from error


def config_of(raw: Mapping[str, Any], directory: Path) -> Any:
    """The same without the file's name and the advice; `raw` is what the directory's config.json holds."""
    family = raw.get("model_type")
    if not isinstance(family, str) or family not in CONFIG_MAPPING:
        own = ": it needs code that comes with it, and such code is never run" if "auto_map" in raw else ""
        raise UnsupportedModel(f"transformers does not know the model type {family!r}{own}")
    if why := unsupported_setting(raw):
        raise UnsupportedModel(why)
    if any(isinstance(count, int) and count > MOST_LAYERS for count in _layer_counts(raw)):
        raise UnsupportedModel(f"this {family} has more than {MOST_LAYERS} layers")
    try:
        with quietly():
            config = AutoConfig.from_pretrained(directory, trust_remote_code=False, local_files_only=True)
            types = set(getattr(config.get_text_config(), "layer_types", None) or ())
    except Exception as error:  # a validator's, an attribute that is missing, whatever a family's code meets
        raise UnsupportedModel(f"not a configuration of {family}: {error}") from error
    kind = kind_of(config)
    if kind is None:
        raise UnsupportedModel(f"{family} is no causal language model")
    if (others := types - ATTENTIONS - OTHERS) and config.get_text_config().model_type != INDEXED:
        raise UnsupportedModel(f"{family} has layers that can't follow a draft tree: {', '.join(sorted(others))}")
    if not kind._can_set_attn_implementation():
        raise UnsupportedModel(f"the attention of {family} does not go through transformers' AttentionInterface")
    widen(config)
    return config


def _layer_counts(raw: Mapping[str, Any]) -> Iterator[Any]:
    for name, value in raw.items():
        if isinstance(value, Mapping):
            yield from _layer_counts(value)
        elif name.endswith(("layers", "n_layer", "depth")):
            yield value


def kind_of(config: Any) -> Any:
    """The class of its causal language models; None: it has none."""
    found = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
    if found is None and not config.is_encoder_decoder:  # it sees pictures too, and has no class for text alone
        found = MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING.get(type(config), None)
    return found[0] if isinstance(found, tuple) else found


def recurs(kind: Any, config: Any) -> bool:
    """Whether a model of this class has recurrent layers, here or on other machines."""
    types = getattr(config.get_text_config(), "layer_types", None)
    return bool(set(types) - ATTENTIONS if types else kind._is_stateful)


@contextmanager
def shallow(decoder: Any, share: float = 0.0) -> Iterator[None]:
    """Meanwhile a decoder computes only its first layers: that `share` of them, and as far as it takes to have one of
    each kind. Layers that are built alike run the same code and the same kernels.
    """
    lists = [each for each in decoder.children() if isinstance(each, torch.nn.ModuleList)]
    types = getattr(decoder.config, "layer_types", None) or ()
    here = {number: each for number, each in enumerate(max(lists, key=len, default=())) if [*each.parameters()]}
    layers, kinds = [*here.values()], [(repr(each), types[number : number + 1]) for number, each in here.items()]
    count = max([FEWEST_LAYERS, int(len(layers) * share), *(kinds.index(kind) + 1 for kind in kinds)])
    left: dict[str, Any] = {}
    hooks = [last.register_forward_hook(lambda _, __, out: left.update(out=out)) for last in layers[count - 1 : count]]
    for layer in layers[count:]:
        layer.forward = lambda *_, **__: left["out"]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()
        for layer in layers[count:]:
            del layer.forward


def longest(config: Any, wanted: int) -> int:
    """The longest path, at most `wanted`: where every position still means the same whatever else is computed.

    Some rotary embeddings change all frequencies once *any* row of a forward lies beyond a certain position.
    """
    text = config.get_text_config()
    limits = [wanted, getattr(text, "max_position_embeddings", None)]
    limits += [rope.get("original_max_position_embeddings") for rope in _ropes(text) if rope["rope_type"] == "longrope"]
    return min(limit for limit in limits if limit)


def _ropes(text: Any) -> Iterator[Mapping[str, Any]]:
    """One for all layers, or one for each type of layer."""
    found = getattr(text, "rope_parameters", None) or {}
    for rope in (found, *found.values()):
        if isinstance(rope, Mapping) and "rope_type" in rope:
            yield rope


def set_experts(whole: Any) -> None:
    """Have experts computed in blocks (see `experts`). A family without this choice keeps its own way, and the probe
    tells what that is worth.
    """
    if whole._can_set_experts_implementation():
        whole.set_experts_implementation(EXPERTS)
