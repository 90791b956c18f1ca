"""Write a Llama-family model as a GGUF file for llama.cpp. This is the inverse of
:mod:`dsdpmodels.files.gguf_files`.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from dsdpmodels.base import UnsupportedModel
from dsdpmodels.files._tokenizer.loader import TokenizerFiles
from dsdpmodels.files._tokenizer.pre_tokenizers import splitter_of
from dsdpmodels.files.dense import FAMILIES, Family
from dsdpmodels.files.gguf_files import CONTROL, TENSORS, TOP, USER_DEFINED
from dsdpmodels.files.hf_files import LlamaConfig, from_bf16, read_json
from dsdpmodels.files.tokens import Text

from .config import STOP_TOKENS

if TYPE_CHECKING:
    from gguf import GGUFWriter

NORMAL, UNUSED = 1, 5
"""Values of tokenizer.ggml.token_type, in addition to those in :mod:`dsdpmodels.files.gguf_files`."""
TYPES = ("F16", "BF16", "Q8_0", "Q4_1", "Q4_0")
"""Supported matrix types, by ggml name. Vectors are always float32."""


def write_gguf(
    path: Path, config: LlamaConfig, weights: Mapping[str, np.ndarray], tokenizer: Path | None, kind: str = "F16"
) -> None:
    """Write `weights` (bfloat16 bits by Hugging Face name) and the tokenizer in the directory `tokenizer` to `path`.

    With `tokenizer=None` the file has no tokenizer, which suffices for callers that pass only token ids to llama.cpp.
    `kind`: one of `TYPES`. Raises UnsupportedModel if the tokenizer or RoPE type cannot be exported.
    """
    from gguf import GGMLQuantizationType, GGUFWriter, quants

    if why := export_refusal(config):
        raise UnsupportedModel(why)
    tensor_type = GGMLQuantizationType[kind]
    writer, family = GGUFWriter(path, config.family), FAMILIES[config.family]
    _add_config(writer, config)
    if tokenizer is None:
        writer.add_tokenizer_model("none")
    else:
        _add_tokenizer(writer, tokenizer, config)
    for name, bits in weights.items():
        value = np.ascontiguousarray(bits)
        if value.ndim == 1:
            writer.add_tensor(_gguf_name(name, family), from_bf16(value))
            continue
        for part, heads in (("q_proj", config.heads), ("k_proj", config.kv_heads)):
            if f".{part}." in name and family.interleaved:
                value = interleaved(value, heads)
        data = value.view(np.uint8) if kind == "BF16" else quants.quantize(from_bf16(value), tensor_type)
        writer.add_tensor(_gguf_name(name, family), data, raw_dtype=tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def export_refusal(config: LlamaConfig) -> str:
    """Return why :func:`write_gguf` refuses this model, or "" if it does not."""
    if config.stack:
        return "only Llama, Mistral and dense Qwen 2.5 and 3 can be exported to GGUF"
    rope = config.rope["rope_type"]
    return "" if rope == "default" else f"RoPE of type {rope!r} cannot be exported to GGUF"


def fits_four_bits(weights: Mapping[str, np.ndarray]) -> bool:
    """Return whether Q4_1 is almost lossless, as for weights from a Q4_1 file. Other weights change by about 10%."""
    from gguf import GGMLQuantizationType, quants

    name = "model.layers.0.mlp.down_proj.weight"
    if name not in weights or weights[name].shape[1] % 32:
        return False
    value = from_bf16(np.asarray(weights[name]))
    kind = GGMLQuantizationType.Q4_1
    error = quants.dequantize(quants.quantize(value, kind), kind) - value
    return bool(np.square(error).mean() < 1e-4 * np.square(value).mean())


def _add_config(writer: GGUFWriter, c: LlamaConfig) -> None:
    writer.add_context_length(c.max_positions)
    writer.add_embedding_length(c.hidden)
    writer.add_block_count(c.layers)
    writer.add_feed_forward_length(c.intermediate)
    writer.add_head_count(c.heads)
    writer.add_head_count_kv(c.kv_heads)
    writer.add_key_length(c.head_dim)
    writer.add_value_length(c.head_dim)
    writer.add_rope_dimension_count(c.head_dim)
    writer.add_rope_freq_base(float(c.rope["rope_theta"]))
    writer.add_layer_norm_rms_eps(c.eps)
    writer.add_vocab_size(c.vocab_rows)


def _add_tokenizer(writer: GGUFWriter, directory: Path, config: LlamaConfig) -> None:
    raw = read_json(directory / "tokenizer.json")
    model = raw.get("model", {})
    if model.get("type") != "BPE" or not isinstance(model.get("vocab"), Mapping):
        raise UnsupportedModel(f"{directory}: only byte-level BPE tokenizers can be exported to GGUF")
    tokens = [f"[unused {number}]" for number in range(config.vocab_rows)]
    kinds = [UNUSED] * config.vocab_rows
    for token, number in model["vocab"].items():
        tokens[number], kinds[number] = token, NORMAL
    for entry in raw.get("added_tokens", ()):
        number = entry["id"]
        tokens[number], kinds[number] = entry["content"], CONTROL if entry.get("special") else USER_DEFINED
    splitter = splitter_of(raw.get("pre_tokenizer"))
    if not splitter:
        raise UnsupportedModel(f"{directory}: its pre-tokenizer has no equivalent in GGUF")
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(splitter)
    writer.add_token_list(tokens)
    writer.add_token_types(kinds)
    writer.add_token_merges([merge if isinstance(merge, str) else " ".join(merge) for merge in model["merges"]])
    files = TokenizerFiles(directory)
    if files.templates:
        writer.add_chat_template([{"name": name, "template": text} for name, text in files.templates.items()])
    settings: Mapping[str, Any] = read_json(directory / "config.json")
    bos = settings.get("bos_token_id")
    writer.add_add_bos_token(files.open().encode("").ids[:1] == [bos])
    if isinstance(bos, int):
        writer.add_bos_token_id(bos)
    # GGUF has three keys for stop tokens. Chat templates print the first, and readers know those in STOP_TOKENS by
    # name.
    adders = writer.add_eos_token_id, writer.add_eot_token_id, writer.add_eom_token_id
    eos = files.named.get("eos_token")
    stops = sorted(Text(directory).eos_ids, key=lambda token: (tokens[token] != eos, tokens[token] in STOP_TOKENS))
    if lost := [tokens[token] for token in stops[len(adders) :] if tokens[token] not in STOP_TOKENS]:
        raise UnsupportedModel(
            f"{directory}: GGUF holds {len(adders)} stop tokens, so the model would not stop at {lost}; "
            "remove those that it does not need from eos_token_id"
        )
    for add, token in zip(adders, stops):
        add(token)


def _gguf_name(name: str, family: Family) -> str:
    stem, _, kind = name.rpartition(".")
    top = {value: key for key, value in TOP.items()}
    if stem in top:
        return f"{top[stem]}.{kind}"
    block, _, part = stem.removeprefix("model.layers.").partition(".")
    parts = {f"{value}.weight": f"{key}.weight" for key, value in TENSORS.items()}
    parts |= {value: key for key, value in family.tensors.items()}
    if f"{part}.{kind}" not in parts:
        raise UnsupportedModel(f"tensor {name!r} has no GGUF equivalent in this model family")
    return f"blk.{block}.{parts[f'{part}.{kind}']}"


def interleaved(weight: np.ndarray, heads: int) -> np.ndarray:
    """Interleave the two RoPE halves of each head, as GGUF stores them. Hugging Face stores them separately."""
    rows, columns = weight.shape
    return weight.reshape(heads, 2, rows // heads // 2, columns).swapaxes(1, 2).reshape(rows, columns)
