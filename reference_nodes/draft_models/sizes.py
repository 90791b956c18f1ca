"""How large a model is and what a token of it costs, from its configuration, its files or, if need be, its name."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpmodels.files.converted import mark_of
from dsdpmodels.files.hf_files import read_json
from dsdpmodels.files.hf_weights import contents
from dsdpmodels.files.hub_cache import parse_name, snapshot
from dsdpmodels.files.models_store import PULLABLE, Q4, ModelFiles, locate_some, locate_text

FOUR_BITS, HALF, WHOLE = 4.5, 16.0, 32.0
"""Bits of a weight, its share of a block's scale included; most processors have PyTorch compute in the last."""
_BILLIONS = re.compile(r"(?<![\w.])e?(\d+(?:\.\d+)?)([bm])(?![a-z0-9])", re.IGNORECASE)
_ACTIVE = re.compile(r"-[AE](\d+(?:\.\d+)?)B(?![a-z0-9])", re.IGNORECASE)
"""As in 35B-A3B and E4B: billions that a token goes through, where neither name nor GGUF file tells them otherwise."""
_QUANTISED = re.compile(r"(?<![a-z0-9])(?:iq|q|mxfp)(\d)", re.IGNORECASE)
_TWO_MATRICES = ("gpt2", "gpt_neox", "gptj", "opt", "bloom", "falcon", "phi", "starcoder2")
"""Families whose feed-forward part has two matrices; that of the others has a gate too."""


@dataclass(frozen=True, slots=True)
class Size:
    """What matters of a model for how long it takes."""

    parameters: int
    active: int
    """those that one token goes through: of a mixture of experts a part; an embedding that is no output head is none"""
    bits: float = HALF
    """of a weight, as it is computed with"""
    layers: int = 0
    """0: not known"""
    hidden: int = 0
    head: int = 0
    """parameters of the output head"""

    @property
    def read(self) -> float:
        """Bytes of weights that a token takes: on most machines the time of a token goes with them."""
        return self.active * self.bits / 8


def size_of(name: str) -> Size | None:
    """Of whatever ``--model`` takes, fetched or not; None: nothing here tells it, or the model has no weights.

    Asks nobody: a model of the hub that was never looked at is known by its name alone.
    """
    if name.startswith(("tm-1", "ngram", "http:", "https:")):
        return None
    whole = name.removesuffix(Q4)
    try:
        found = size_of_files(locate_text(whole) if whole in PULLABLE else locate_some(whole))
    except ModelError:
        found = _from_cache(whole) or _from_name(whole)
    if found is not None and found.active == found.parameters and (active := _ACTIVE.search(whole)):
        found = replace(found, active=min(found.active, round(float(active[1]) * 1e9)))
    return found and replace(found, bits=FOUR_BITS) if name.endswith(Q4) else found


def size_of_files(files: ModelFiles) -> Size | None:
    """Of a model that was located, with or without its weights."""
    if files.path is None or files.kind == "draft":
        return None
    try:
        found = size_of_config(read_json(files.path / "config.json"))
        count = sum((mark_of(files.path).get("contents") or contents(files.path)).values())
    except (UnsupportedModel, OSError):
        return None
    if found is None:
        return None
    if count and files.gguf is not None:
        size = files.gguf.stat().st_size
        found = replace(found, bits=min(8 * size / count, HALF)) if size > count / 4 else found
    if count and not found.parameters:
        found = replace(found, parameters=count, active=count)
    if files.kind == "hf" and files.refusal:
        return replace(found, bits=WHOLE)
    return replace(found, bits=FOUR_BITS) if files.options == "q4" else found


def size_of_config(config: Mapping[str, Any]) -> Size | None:
    """Of config.json, as transformers writes it for any family. ``parameters`` is 0 where it says too little."""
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
    if not heads:  # what is kept of a .gguf file of another engine's
        return Size(0, 0, layers=layers, hidden=hidden, head=head)
    dim = number("head_dim") or hidden // heads
    attention = 2 * hidden * dim * (heads + (number("num_key_value_heads") or heads))
    matrices = 2 if config.get("model_type") in _TWO_MATRICES else 3
    wide = matrices * hidden * (number("intermediate_size", "n_inner", "ffn_dim") or 4 * hidden)
    experts = number("num_local_experts", "num_experts", "n_routed_experts")
    whole = used = wide
    if experts:
        each = matrices * hidden * number("moe_intermediate_size", "intermediate_size")
        whole, used = each * experts, each * (number("num_experts_per_tok", "experts_per_token") or 1)
    tied = config.get("tie_word_embeddings", config.get("model_type") in ("gpt2", "gemma", "gemma2", "gemma3_text"))
    parameters = layers * (attention + whole) + head * (1 if tied else 2)
    return Size(parameters, layers * (attention + used) + head, layers=layers, hidden=hidden, head=head)


def _from_cache(name: str) -> Size | None:
    """A model of the hub of which only the tokenizer and the configuration were fetched."""
    hub = None if Path(name).exists() else parse_name(name)
    folder = None if hub is None else snapshot(hub)
    if folder is None or not (folder / "config.json").is_file():
        return None
    try:
        return size_of_config(read_json(folder / "config.json"))
    except UnsupportedModel:
        return None


def _from_name(name: str) -> Size | None:
    """``Qwen3-8B-Q4_K_M`` says eight billion weights of four bits."""
    found = _BILLIONS.search(name.replace("-", " ").replace("_", " "))
    if found is None:
        return None
    count = round(float(found[1]) * (1e9 if found[2] in "bB" else 1e6))
    bits = _QUANTISED.search(name)
    return Size(count, count, bits=float(bits[1]) + 0.5 if bits else HALF)
