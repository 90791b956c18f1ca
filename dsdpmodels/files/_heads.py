"""Recognize draft heads by content, and check that one was made for a model."""

from __future__ import annotations

import re
import struct
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dsdpmodels.base import ModelError, UnsupportedModel
from dsdpsystem._files import changed

from ._digest_cache import read_record
from ._families import family_of_config
from ._gguf.reader import parts_of, read_gguf, read_table
from ._unsupported import text_fields
from .safetensors_files import tensor_places

if TYPE_CHECKING:
    from .models_store import ModelFiles

_UNREADABLE = (OSError, ValueError, struct.error, OverflowError, MemoryError, RecursionError)
_MALFORMED = (ModelError, UnsupportedModel, LookupError, TypeError, AttributeError, *_UNREADABLE)


class HeadKind(Enum):
    """A draft head's data flow. The values are names for users."""

    MTP = "MTP"
    ASSISTANT = "Gemma assistant"
    DFLASH = "DFlash"
    DFLASH2 = "DFlash2"
    DSPARK = "DSpark"
    EAGLE3 = "EAGLE-3"
    OTHER = "unknown"


SUPPORTED = (HeadKind.MTP, HeadKind.ASSISTANT, HeadKind.DFLASH)
_NATIVE = {"gemma4": HeadKind.ASSISTANT, "qwen35": HeadKind.MTP, "qwen35moe": HeadKind.MTP}
_FOLDER_KINDS = {
    r"gemma4\w*assistant": HeadKind.ASSISTANT, "dspark": HeadKind.DSPARK, "dflash2": HeadKind.DFLASH2,
    r"dflash|glimmer_?assistant": HeadKind.DFLASH, "eagle3": HeadKind.EAGLE3,
}  # fmt: skip
"""Patterns for the class name and the model type in config.json."""


@dataclass(frozen=True, slots=True)
class HeadFile:
    """A draft head that is stored apart from its model."""

    path: Path
    """A GGUF file, or a folder with config.json and safetensors files."""
    kind: HeadKind


class HeadOnly(UnsupportedModel):
    """A draft head was given where a model is needed."""

    def __init__(self, name: object, head: HeadFile) -> None:
        super().__init__(f"{name}: {not_a_model(head.kind)}")
        self.head = head


def not_a_model(kind: HeadKind) -> str:
    """Return what to tell a user who gave a head in place of a model."""
    advice = "and pass this one to --draft-model" if kind in SUPPORTED else "because no engine runs such heads"
    return f"it is a draft head ({kind.value}), not a model. Use the target model's file, {advice}"


def gguf_head_kind(fields: Mapping[str, Any], tensors: Collection[str] = ()) -> HeadKind | None:
    """Classify a GGUF file that holds only a head. An MTP head has its model's keys, so only `tensors` reveals it."""
    family = fields.get("general.architecture")
    if family == "dflash":
        if "markov_w1.weight" in tensors:
            return HeadKind.DSPARK
        return HeadKind.DFLASH2 if "selector_hidden.weight" in tensors else HeadKind.DFLASH
    if family in ("gemma4-assistant", "eagle3"):
        return HeadKind.EAGLE3 if family == "eagle3" else HeadKind.ASSISTANT
    borrowed = [fields.get(f"{family}.{key}") for key in ("nextn_predict_layers", "attention.shared_kv_layers")]
    if fields.get(f"{family}.target_layers") or fields.get(f"{family}.block_count", -1) in borrowed:
        return HeadKind.OTHER
    return HeadKind.MTP if _has_mtp(tensors) and not any(name.startswith("blk.0.") for name in tensors) else None


def head_file(path: Path) -> HeadFile | None:
    """Return the head that a GGUF file or a folder holds, or None for a model and for anything unreadable."""
    if path.is_dir():
        config = read_record(path / "config.json")
        names = f"{config.get('architectures')} {config.get('model_type')}".lower()
        kind = next((kind for pattern, kind in _FOLDER_KINDS.items() if re.search(pattern, names)), None)
    else:
        kind = _classify(path)[0]
    return HeadFile(path, kind) if kind else None


def embeds_head(gguf: Path) -> bool:
    """Return whether a GGUF model includes an MTP head. Some files have its key, but not its tensors."""
    return _classify(gguf) == (None, True)


def native_head_kind(target: ModelFiles) -> HeadKind | None:
    """Return the kind of head that a model's family is published with, if any."""
    return _NATIVE.get(_architecture(read_record(target.directory / "config.json")))


def head_mismatch(head: HeadFile, target: ModelFiles) -> str:
    """Return why a head of a supported kind cannot draft for `target`, or "". llama.cpp aborts on some such pairs."""
    try:
        # The config.json of a GGUF file is complete only if the built-in engine reads the file.
        model = _shape(target.gguf if target.gguf and target.refusal else target.directory)
        own = _shape(head.path)
        for file in head.path.glob("*.safetensors"):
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


def _has_mtp(tensors: Collection[str]) -> bool:
    return any(".nextn.eh_proj." in name for name in tensors)


def _classify(gguf: Path) -> tuple[HeadKind | None, bool]:
    try:
        return _classify_version(gguf, changed(gguf))
    except _UNREADABLE:
        return None, False


@lru_cache(maxsize=256)
def _classify_version(gguf: Path, version: int) -> tuple[HeadKind | None, bool]:
    """Cached by `version`, because reading a header parses the whole vocabulary."""
    parts = [read_table(part) for part in parts_of(gguf)]
    tensors = [name for part in parts for name, *_ in part[1]]
    return gguf_head_kind(parts[0][0], tensors), _has_mtp(tensors)
