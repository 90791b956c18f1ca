"""Determine a model's size and cost per token from its configuration, its files or, failing that, its name."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files._gguf.conversion_cache import read_metadata
from dsdpmodels.files._hub.cache import parse_name, snapshots_with
from dsdpmodels.files._store import TEXT_OF, find_part
from dsdpmodels.files.hf_files import read_json
from dsdpmodels.files.hf_weights import contents
from dsdpmodels.files.models_store import PULLABLE, Q4, ModelFiles, locate_some, locate_text

FOUR_BITS, FP16_BITS, FP32_BITS = 4.5, 16.0, 32.0
"""Bits per weight, including quantization scales. On most CPUs, PyTorch computes in 32 bits."""
_BILLIONS = re.compile(r"(?<![\w.])e?(\d+(?:\.\d+)?)([bm])(?![a-z0-9])", re.IGNORECASE)
_ACTIVE = re.compile(r"-[AE](\d+(?:\.\d+)?)B(?![a-z0-9])", re.IGNORECASE)
"""Matches billions of active parameters, as in 35B-A3B and E4B. Used if no other source gives that number."""
_QUANTISED = re.compile(r"(?<![a-z0-9])(?:iq|q|mxfp)(\d)", re.IGNORECASE)
_TWO_MATRICES = ("gpt2", "gpt_neox", "gptj", "opt", "bloom", "falcon", "phi", "starcoder2")
"""Model types whose feed-forward block has two matrices. The others also have a gate matrix."""


@dataclass(frozen=True, slots=True)
class Size:
    """The dimensions of a model that determine its speed."""

    parameters: int
    active: int
    """parameters used per token: excludes inactive experts, and the embedding unless it is tied to the output head"""
    bits: float = FP16_BITS
    """bits per weight at run time"""
    layers: int = 0
    """0 if unknown"""
    hidden: int = 0
    head: int = 0
    """parameters of the output head"""

    @property
    def read(self) -> float:
        """Bytes of weights read per token. On most machines the time per token is proportional to this."""
        return self.active * self.bits / 8


def size_of(name: str) -> Size | None:
    """Return the size of any ``--model`` value, downloaded or not, or None if it is unknown or has no weights.

    Does not use the network, so the size of a Hugging Face model with no cached files is inferred from its name.
    """
    if name.startswith(("tm-1", "ngram", "http:", "https:")):
        return None
    base_name = name.removesuffix(Q4)
    try:
        found = size_of_files(locate_text(base_name) if base_name in PULLABLE else locate_some(base_name))
    except (ModelError, UnsupportedModel):  # An interrupted download raises the latter.
        found = _from_cache(base_name) or _from_name(base_name)
    if found is not None and found.active == found.parameters and (active := _ACTIVE.search(base_name)):
        found = replace(found, active=min(found.active, round(float(active[1]) * 1e9)))
    return found and replace(found, bits=FOUR_BITS) if name.endswith(Q4) else found


def size_of_files(files: ModelFiles) -> Size | None:
    """Return the size of a located model, whose weights may be missing."""
    if files.path is None or files.kind == "draft":
        return None
    try:
        found = size_of_config(read_json(files.path / "config.json"))
        count = sum((read_metadata(files.path).get("contents") or contents(files.path)).values())
    except (UnsupportedModel, OSError):
        return None
    if found is None:
        return None
    if count and files.gguf is not None:
        size = files.gguf.stat().st_size
        found = replace(found, bits=min(8 * size / count, FP16_BITS)) if size > count / 4 else found
    if count and not found.parameters:
        found = replace(found, parameters=count, active=count)
    if files.kind == "hf" and files.refusal:
        return replace(found, bits=FP32_BITS)
    return replace(found, bits=FOUR_BITS) if files.options == "q4" else found


def size_of_config(config: Mapping[str, Any]) -> Size | None:
    """Return the size given by a transformers config.json of any family. ``parameters`` is 0 if fields are missing."""
    inner = config.get("text_config")
    if isinstance(inner, Mapping):
        config = {**config, **inner}

    def number(*names: str) -> int:
        values = (config.get(name) for name in names)
        return next((value for value in values if type(value) is int and value > 0), 0)

    layers, hidden = number("num_hidden_layers", "n_layer", "num_layers"), number("hidden_size", "n_embd", "d_model")
    vocabulary = number("vocab_size")
    if not (layers and hidden and vocabulary):
        return None
    heads, head = number("num_attention_heads", "n_head"), vocabulary * hidden
    if not heads:  # the minimal configuration stored for a .gguf file that another engine runs
        return Size(0, 0, layers=layers, hidden=hidden, head=head)
    dim = number("head_dim") or hidden // heads
    attention = 2 * hidden * dim * (heads + (number("num_key_value_heads") or heads))
    matrices = 2 if config.get("model_type") in _TWO_MATRICES else 3
    wide = matrices * hidden * (number("intermediate_size", "n_inner", "ffn_dim") or 4 * hidden)
    experts = number("num_local_experts", "num_experts", "n_routed_experts")
    base_name = used = wide
    if experts:
        each = matrices * hidden * number("moe_intermediate_size", "intermediate_size")
        base_name, used = each * experts, each * (number("num_experts_per_tok", "experts_per_token") or 1)
    tied = config.get("tie_word_embeddings", config.get("model_type") in ("gpt2", "gemma", "gemma2", "gemma3_text"))
    parameters = layers * (attention + base_name) + head * (1 if tied else 2)
    return Size(parameters, layers * (attention + used) + head, layers=layers, hidden=hidden, head=head)


def _from_cache(name: str) -> Size | None:
    """Return the size of a Hugging Face model from its cached configuration, for when its weights are missing."""
    hub = None if Path(name).exists() else parse_name(name)
    folder = None if hub is None else next(iter(snapshots_with(hub, "config.json")), None)
    if folder is None and not (hub and hub.file):  # The name of a GGUF file also gives its bits per weight.
        folder = find_part(name, TEXT_OF)
    if folder is None:
        return None
    try:
        return size_of_config(read_json(folder / "config.json"))
    except UnsupportedModel:
        return None


def _from_name(name: str) -> Size | None:
    """Infer the size from the name: ``Qwen3-8B-Q4_K_M`` means eight billion 4-bit weights."""
    found = _BILLIONS.search(name.replace("-", " ").replace("_", " "))
    if found is None:
        return None
    count = round(float(found[1]) * (1e9 if found[2] in "bB" else 1e6))
    bits = _QUANTISED.search(name)
    return Size(count, count, bits=float(bits[1]) + 0.5 if bits else FP16_BITS)
