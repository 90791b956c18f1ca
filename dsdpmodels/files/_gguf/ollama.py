"""Translate the conventions of Ollama's converter into those of llama.cpp's, which the rest of this package reads.

Ollama documents the differences in `llama/compat` of its repository. A key is removed only if its value is the one that
the engine implements. With any other value it stays, so that the file is refused.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from dsdpmodels.files._chat_formats import family_template

from .reader import Tensor

ARCHITECTURE = "general.architecture"
TOKENIZER = "tokenizer.ggml."
ENCODER_TENSORS = ("v.", "a.", "mm.", "vision_tower.", "model.vision_tower.")
ENCODER_KEY = re.compile(r"(vision|audio|mm)\..*|(image|vision_start|vision_end)_token_(id|index)|spatial_merge_size")
GEMMA3_SCALED_LAYER_COUNTS = (34, 48, 62)
"""The 4B, 12B and 27B models, which scale RoPE."""


class Translated(NamedTuple):
    fields: dict[str, Any]
    tensors: dict[str, Tensor]
    difference: str
    """The first key or tensor that llama.cpp would read differently from the original file, or ""."""


class _Header:
    """An editable copy of a header. `keys` has the architecture's keys without their prefix, `fields` all others."""

    def __init__(self, fields: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> None:
        prefix = f"{fields[ARCHITECTURE]}."
        self.keys = {key.removeprefix(prefix): value for key, value in fields.items() if key.startswith(prefix)}
        self.fields = {key: value for key, value in fields.items() if not key.startswith(prefix)}
        self.tensors = dict(tensors)

    def rename_key(self, old: str, new: str) -> None:
        if old in self.keys:
            self.drop_key(old, self.keys.setdefault(new, self.keys[old]))

    def drop_key(self, name: str, value: Any) -> None:
        if name in self.keys and self.keys[name] == value:
            del self.keys[name]

    def rename_tensors(self, pattern: str, replacement: str) -> None:
        for old in list(self.tensors):
            new = re.sub(pattern, replacement, old)
            if new not in self.tensors:
                self.tensors[new] = replace(self.tensors.pop(old), name=new)

    def drop_tensors(self, *prefixes: str) -> None:
        self.tensors = {name: tensor for name, tensor in self.tensors.items() if not name.startswith(prefixes)}

    def drop_encoders(self) -> bool:
        """Remove the image and audio encoders. Return whether there were any."""
        before = len(self.keys), len(self.tensors)
        self.keys = {key: value for key, value in self.keys.items() if not ENCODER_KEY.fullmatch(key)}
        self.drop_tensors(*ENCODER_TENSORS)
        return before != (len(self.keys), len(self.tensors))

    def rows_of(self, name: str) -> int | None:
        shape = self.tensors[name].shape if name in self.tensors else ()
        return shape[1] if len(shape) > 1 else None

    def default_pre_tokenizer(self, name: str) -> None:
        if self.fields.get(f"{TOKENIZER}pre", "default") == "default":
            self.fields[f"{TOKENIZER}pre"] = name

    def rename_yarn_keys(self) -> None:
        self.rename_key("rope.scaling.beta_fast", "rope.scaling.yarn_beta_fast")
        self.rename_key("rope.scaling.beta_slow", "rope.scaling.yarn_beta_slow")
        self.drop_key("rope.scaling.extrapolation_factor", 1)


def _gemma3(header: _Header) -> None:
    had_encoder = header.drop_encoders()
    keys = header.keys
    epsilon = "attention.layer_norm_rms_epsilon"
    if not had_encoder and epsilon in keys and not keys.keys() & {"rope.global.freq_base", "rope.local.freq_base"}:
        return
    if "rope.global.freq_base" in keys:  # That converter wrote Gemma 2's cap for models that have none.
        header.drop_key("final_logit_softcapping", 30)
    header.rename_key("rope.global.freq_base", "rope.freq_base")
    header.drop_key("rope.local.freq_base", keys.get("rope.freq_base_swa", 1e4))
    header.rename_key("rope.local.freq_base", "rope.freq_base_swa")
    header.rename_yarn_keys()
    keys.setdefault(epsilon, 1e-6)
    keys.setdefault("rope.freq_base", 1e6)
    pattern = "attention.sliding_window_pattern"
    if isinstance(keys.get(pattern), list):
        header.drop_key(pattern, [number % 6 != 5 for number in range(len(keys[pattern]))])
    if keys.get("block_count") in GEMMA3_SCALED_LAYER_COUNTS or keys.get("context_length", 0) >= 131072:
        keys.setdefault("rope.scaling.type", "linear")
        keys.setdefault("rope.scaling.factor", 8.0)
    # The vocabulary may end with an image token that has no embedding.
    for name in header.fields.keys() & {TOKENIZER + each for each in ("tokens", "scores", "token_type")}:
        header.fields[name] = header.fields[name][: header.rows_of("token_embd.weight")]


def _gemma4(header: _Header) -> None:
    header.drop_encoders()
    header.rename_tensors(r"\.ffn_gate_inp\.per_expert_scale$", ".ffn_down_exps.scale")
    if header.fields.get(f"{TOKENIZER}model") == "llama" and f"{TOKENIZER}merges" in header.fields:
        header.fields[f"{TOKENIZER}model"] = "gemma4"


def _qwen35(header: _Header) -> None:
    header.drop_encoders()
    header.drop_tensors("mtp.")  # An unconverted draft head. No logit depends on it.
    header.rename_tensors(r"\.ssm_dt$", ".ssm_dt.bias")
    keys = header.keys
    heads = keys.get("attention.head_count_kv")
    if isinstance(heads, list) and len(set(heads) - {0}) == 1:
        keys["attention.head_count_kv"] = max(heads)
        if 0 in heads:
            keys.setdefault("attention.recurrent_layers", [not count for count in heads])
    for name in ("rope.dimension_sections", "rope.mrope_section", "mrope_sections"):
        if len(keys.get(name, ())) == 3:
            keys[name] = [*keys[name], 0]
    header.rename_key("rope.mrope_section", "rope.dimension_sections")
    header.rename_key("mrope_sections", "rope.dimension_sections")
    for name in ("rope.mrope_interleaved", "ssm.v_head_reordered", "norm_top_k_prob"):
        header.drop_key(name, True)


def _mistral3(header: _Header) -> None:
    header.drop_encoders()
    header.rename_yarn_keys()
    header.rename_key("rope.scaling.mscale_all_dim", "rope.scaling.yarn_log_multiplier")
    header.rename_key("rope.scaling_beta", "attention.temperature_scale")
    header.drop_key("rope.scaling.mscale", 1)
    header.drop_key("rope.scaling.type", "")
    header.default_pre_tokenizer("tekken")


def _check_rope_base(header: _Header) -> None:
    """The converter writes 0 if config.json has the base only in `rope_parameters`, as transformers 5 saves it."""
    if header.keys.get("rope.freq_base") == 0:
        raise ValueError("rope.freq_base is 0. Set `rope_theta` at the top level of config.json, and convert it again")


def _gpt_oss(header: _Header) -> None:
    _check_rope_base(header)
    header.fields[ARCHITECTURE] = "gpt-oss"
    header.keys.setdefault("rope.scaling.type", "yarn")
    if rows := header.rows_of("blk.0.ffn_gate_exps.weight"):
        header.keys.setdefault("expert_feed_forward_length", rows)
    header.rename_tensors(r"\.attn_out\.", ".attn_output.")
    header.rename_tensors(r"\.attn_sinks$", ".attn_sinks.weight")
    header.rename_tensors(r"\.ffn_norm\.", ".post_attention_norm.")
    header.default_pre_tokenizer("gpt-4o")


def _lfm2(header: _Header) -> None:
    if "output_norm.weight" not in header.tensors:
        return
    header.rename_tensors(r"^output_norm\.", "token_embd_norm.")
    header.default_pre_tokenizer("lfm2")
    if rows := header.rows_of("blk.0.ffn_gate.weight"):  # The key may have the width before its adjustment.
        header.keys["feed_forward_length"] = rows


def _llama(header: _Header) -> None:
    header.drop_key("attention.head_dim", header.keys.get("attention.key_length"))
    if header.fields.get(f"{TOKENIZER}tokens", [])[128006:128007] == ["<|start_header_id|>"]:
        header.default_pre_tokenizer("llama-bpe")


def _phi3(header: _Header) -> None:
    _check_rope_base(header)
    for name in header.tensors.keys() & {"rope_factors_long.weight", "rope_factors_short.weight"}:
        if 0 in header.tensors[name].shape:  # A model without LongRoPE gets empty ones.
            header.drop_tensors(name)


_RULES: Mapping[str, Callable[[_Header], None]] = {
    "gemma3": _gemma3,
    "gemma4": _gemma4,
    "gptoss": _gpt_oss,
    "lfm2": _lfm2,
    "llama": _llama,
    "mistral3": _mistral3,
    "phi3": _phi3,
    "qwen2": _check_rope_base,
    "qwen35": _qwen35,
    "qwen35moe": _qwen35,
}


def translate(fields: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> Translated:
    """Return a file's text model in llama.cpp's conventions. Raises TypeError or ValueError for a malformed key."""
    header = _Header(fields, tensors)
    if rule := _RULES.get(str(fields[ARCHITECTURE])):
        rule(header)
    keys = {f"{header.fields[ARCHITECTURE]}.{key}": value for key, value in header.keys.items()}
    changed = [name for name in tensors if name not in header.tensors]
    changed += [key for key, value in keys.items() if fields.get(key) is not value and fields.get(key) != value]
    translated = header.fields | keys
    # llama.cpp's converter always writes a name, and omits the template only for a base model.
    from_ollama = changed or "general.name" not in fields
    if from_ollama and "tokenizer.chat_template" not in fields and (template := family_template(translated)):
        translated["tokenizer.chat_template"] = template
    return Translated(translated, header.tensors, changed[0] if changed else "")
