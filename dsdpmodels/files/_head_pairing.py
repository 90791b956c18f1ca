"""Check that a draft head was made for a model."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpsystem._files import changed

from ._digest_cache import read_record
from ._families import family_of_config
from ._gguf.reader import read_gguf
from ._heads import UNREADABLE, HeadFile, HeadKind
from ._unsupported import text_fields
from .models_store import ModelFiles
from .safetensors_files import tensor_places

_MALFORMED = (ModelError, UnsupportedModel, LookupError, TypeError, AttributeError, *UNREADABLE)
_NATIVE = {"gemma4": HeadKind.ASSISTANT, "qwen35": HeadKind.MTP, "qwen35moe": HeadKind.MTP}


def native_head_kind(target: ModelFiles) -> HeadKind | None:
    """Return the kind of head that a model's family is published with, if any."""
    return _NATIVE.get(_architecture(read_record(target.directory / "config.json")))


def head_mismatch(head: HeadFile, target: ModelFiles) -> str:
    """Return why a head of a supported kind cannot draft for `target`, or "". llama.cpp aborts on some such pairs."""
    try:
        # The config.json of a GGUF file is complete only if the built-in engine reads the file.
        model = _shape(target.gguf if target.gguf and target.refusal else target.directory)
        own = _shape(head.path)
        for file in head.path.glob("[!.]*.safetensors"):
            tensor_places(file)
        names = ["width", "vocabulary size"]
        if head.kind is not HeadKind.DFLASH:
            names = ["architecture", *names, "KV shape", *["layer count"] * (head.kind is HeadKind.MTP)]
        elif not own["reads"] or not all(0 <= layer < model["layer count"] for layer in own["reads"]):
            return f"it was made for another model: it reads layers {own['reads']} of {model['layer count']}"
    except _MALFORMED as error:
        return f"it is damaged: {error}"
    name = next((name for name in names if own[name] != model[name]), "")
    return name and f"it was made for another model, whose {name} is {own[name]} instead of {model[name]}"


def _shape(path: Path) -> dict[str, Any]:
    """Return a model's sizes, or those that a head expects. The KV shape has (heads, size) for each kind of layer."""
    return _config_shape(read_record(path / "config.json")) if path.is_dir() else _gguf_shape(path, changed(path))


@lru_cache(maxsize=16)
def _gguf_shape(path: Path, version: int) -> dict[str, Any]:
    fields = read_gguf(path)[0]
    family = fields["general.architecture"]
    keys = {key.removeprefix(f"{family}.").removeprefix("attention."): value for key, value in fields.items()}
    heads = keys.get("head_count_kv")
    heads = heads if isinstance(heads, list) else [heads]
    kv = [(heads[-1], keys.get("key_length"))]
    if family.startswith("gemma4"):  # Its first layer has a sliding window, and its last has none.
        kv.append((heads[0], keys["key_length_swa"]))
    return {
        "architecture": family.removesuffix("-assistant"),
        "width": keys["embedding_length_out" if family == "gemma4-assistant" else "embedding_length"],
        "vocabulary size": len(fields["tokenizer.ggml.tokens"]),
        "layer count": keys["block_count"] - keys.get("nextn_predict_layers", 0),
        "KV shape": kv,
        "reads": keys.get("target_layers"),
    }


def _config_shape(config: Mapping[str, Any]) -> dict[str, Any]:
    fields = text_fields(config)
    layers = [fields]
    if _architecture(config) == "gemma4":
        heads = fields.get("attention_k_eq_v") and fields.get("num_global_key_value_heads")
        full = {"head_dim": fields.get("global_head_dim", 512)} | ({"num_key_value_heads": heads} if heads else {})
        last = fields["num_hidden_layers"] - 1
        listed = {int(layer): sizes for layer, sizes in (fields.get("per_layer_config") or {last: full}).items()}
        layers = [{**fields, **listed.get(layer, {})} for layer in (last, 0)]
    return {
        "architecture": _architecture(config),
        "width": fields.get("backbone_hidden_size") or fields["hidden_size"],
        "vocabulary size": fields.get("vocab_size"),
        "layer count": fields["num_hidden_layers"],
        "KV shape": [(layer.get("num_key_value_heads"), layer.get("head_dim")) for layer in layers],
    }


def _architecture(config: Mapping[str, Any]) -> str:
    """Return a config.json's architecture as GGUF names it."""
    name = str(config.get("model_type"))
    family = family_of_config(config)
    return family.gguf.architecture if family and family.gguf else "gemma4" if name.startswith("gemma4") else name
