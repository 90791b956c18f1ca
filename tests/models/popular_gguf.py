"""Tiny GGUF layouts of popular architectures, with the keys and shapes of llama.cpp's converter.

The built-in engine's families are derived from published headers. For the others, tensors are specified as
"name:shape", with the row length last. A name that ends with a dot denotes a weight.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from dsdplab.bench._published import Header
from tests.support.tiny_gguf import byte_letters, write_contents

VOCAB_SIZE = 512


@dataclass(frozen=True)
class Layout:
    """One architecture."""

    family: str
    pre_tokenizer: str
    keys: Mapping[str, Any]
    """keys under the family's prefix, in addition to `COMMON_KEYS`"""
    layers: list[str]  # the tensors of each layer
    top: str = "token_embd.:512x256 output_norm.:256 output.:512x256"  # tensors outside the layers
    wide: Mapping[str, list[int]] = field(default_factory=dict)
    """keys that are lists of 64-bit numbers"""


COMMON_KEYS = {
    "context_length": 4096, "embedding_length": 256, "feed_forward_length": 256, "vocab_size": VOCAB_SIZE,
    "attention.head_count": 4, "attention.head_count_kv": 2, "attention.key_length": 64, "attention.value_length": 64,
    "attention.layer_norm_rms_epsilon": 1e-6, "rope.freq_base": 1e6,
}  # fmt: skip
MIXTURE = {"expert_count": 4, "expert_used_count": 2, "expert_feed_forward_length": 256}
WITH_SHARED = MIXTURE | {"expert_shared_feed_forward_length": 256}
WINDOW = {"attention.sliding_window": 32}
ALTERNATING = WINDOW | {"attention.sliding_window_pattern": [True, False] * 2}
YARN = {"rope.scaling.type": "yarn", "rope.scaling.factor": 16.0, "rope.scaling.original_context_length": 4096}


def _ssm_keys(inner: int, groups: int, heads: int) -> dict[str, int]:
    sizes = {"conv_kernel": 4, "state_size": 64, "inner_size": inner, "group_count": groups, "time_step_rank": heads}
    return {f"ssm.{name}": size for name, size in sizes.items()}


QWEN35 = _ssm_keys(256, 2, 4) | {
    "full_attention_interval": 2, "rope.dimension_count": 16, "rope.dimension_sections": [3, 3, 2, 0],
}  # fmt: skip
TINY_SIZES = COMMON_KEYS | WITH_SHARED | WINDOW | _ssm_keys(256, 2, 4) | {
    "rope.dimension_sections": [3, 3, 2, 0], "attention.key_length_swa": 64, "attention.value_length_swa": 64,
    "rope.dimension_count_swa": 64,
}  # fmt: skip
del TINY_SIZES["attention.layer_norm_rms_epsilon"], TINY_SIZES["rope.freq_base"]


def derived(name: str, pre_tokenizer: str, layers: Sequence[int], changes: Mapping[str, Any] | None = None) -> Layout:
    """Shrink some layers of a published header. All keys but the sizes and `changes` keep their values."""
    header = Header.published(name).select(layers)
    keys = header.keys
    sizes = {key: size for key, size in TINY_SIZES.items() if keys.get(key)}
    head_dim = 128 if "attention.key_length_swa" in keys else 64
    sizes |= {"attention.key_length": head_dim, "attention.value_length": head_dim}
    if "rope.dimension_count" in keys:
        published = keys.get("attention.key_length") or keys["embedding_length"] // keys["attention.head_count"]
        sizes["rope.dimension_count"] = head_dim * keys["rope.dimension_count"] // published
    if isinstance(heads := keys["attention.head_count_kv"], list):
        sizes["attention.head_count_kv"] = [2 if each == max(heads) else min(each, 1) for each in heads]
    if isinstance(widths := keys.get("feed_forward_length"), list):
        sizes["feed_forward_length"] = [256 * each // min(widths) for each in widths]
    if keys.get("attention.sliding_window", 0) > keys["context_length"]:  # Phi's window never applies.
        del sizes["attention.sliding_window"]
    header = header.resize({**sizes, **(changes or {})}, VOCAB_SIZE)
    top, *specs = (
        " ".join(f"{tensor}:{'x'.join(map(str, shape))}" for tensor, shape in group.items())
        for group in (header.top, *header.layers)
    )
    return Layout(header.architecture, pre_tokenizer, header.keys, specs, top)


NORMS = "attn_norm.:256 ffn_norm.:256 "
SANDWICH = NORMS + "post_attention_norm.:256 post_ffw_norm.:256 "
KEYS = "attn_k.:128x256 attn_v.:128x256 "
ATTENTION = KEYS + "attn_q.:256x256 attn_output.:256x256 "
HEAD_NORMS = "attn_q_norm.:64 attn_k_norm.:64 "
GATED = KEYS + HEAD_NORMS + "attn_q.:512x256 attn_output.:256x256 "
DENSE = "ffn_gate.:256x256 ffn_up.:256x256 ffn_down.:256x256 "
UNGATED = "ffn_gate_inp.:4x256 ffn_up_exps.:4x256x256 ffn_down_exps.:4x256x256 "
EXPERTS = UNGATED + "ffn_gate_exps.:4x256x256 "
SHARED = "ffn_gate_shexp.:256x256 ffn_up_shexp.:256x256 ffn_down_shexp.:256x256 "
BALANCED = "exp_probs_b.bias:4 "
QWEN_EXPERTS = EXPERTS + SHARED + "ffn_gate_inp_shexp.:1x256 "
DELTA = (
    "attn_qkv.:512x256 attn_gate.:256x256 ssm_conv1d.:512x4 ssm_a:4 ssm_dt.bias:4 ssm_alpha.:4x256 ssm_beta.:4x256 "
    "ssm_norm.:64 ssm_out.:256x256 "
)
MAMBA2 = (
    "ssm_in.:1288x256 ssm_conv1d.:768x4 ssm_conv1d.bias:768 ssm_a:8x1 ssm_d:8x1 ssm_dt.bias:8 ssm_norm.:2x256 "
    "ssm_out.:256x512 "
)
LATENT = (
    "attn_q_a.:256x256 attn_q_a_norm.:256 attn_q_b.:256x256 attn_kv_a_mqa.:288x256 attn_kv_a_norm.:256 "
    "attn_k_b.:4x256x32 attn_v_b.:4x64x256 attn_output.:256x256 "
)
STREAMS = "".join(
    f"hc_{part}_norm.:512 hc_{part}_down.:32x512 hc_{part}_up.:512x32 hc_{part}_inject.:2x512 "
    for part in ("attn", "ffn")
)
INDEXER = "indexer.q_proj.:128x256 indexer.k_proj.:64x256 indexer.q_norm.:64 indexer.k_norm.:64 "
NGRAMS = (
    "ple_key.:512x256 ple_value.:256x256 ple_norm_key.:512 ple_norm_query.:512 ple_norm_conv.:512 ple_conv1d.:512x4 "
)


def _each(common: str, *layers: str) -> list[str]:
    return [common + layer for layer in layers]


# fmt: off
POPULAR = {
    "qwen3.8-27b": derived("qwen3.5-27b", "qwen35", [2, 3, 6, 7], QWEN35),
    "qwen3.6-35b-a3b": derived("qwen3.5-35b-a3b", "qwen35", [2, 3, 6, 7], QWEN35),
    "qwen3.8-flash-next": Layout(
        "qwen4exp", "qwen35",
        QWEN35 | WITH_SHARED | {
            "hyper_connection.count": 2, "hyper_connection.low_rank": 32, "attention.indexer.head_count": 2,
            "attention.indexer.key_length": 64, "attention.indexer.top_k": 64, "attention.compress_ratios": [0, 4] * 2,
            "ple.layers": [2], "ple.ngram_size": 3, "ple.heads_per_ngram": 2, "ple.conv_kernel": 4,
            "ple.eos_token_id": VOCAB_SIZE - 1, "embedding_length_per_layer_input": 64,
        },
        _each(STREAMS + QWEN_EXPERTS, DELTA, GATED + INDEXER, DELTA + NGRAMS, GATED + INDEXER),
        "token_embd.:512x256 output.:512x256 output_hc_norm.:512 output_hc_down.:32x512 output_hc_up.:512x32 "
        "per_layer_token_embd.:512x64",
        {
            "ple.layer_multipliers": [1000003, 998244353, 2147483647], "ple.head_offsets": [0, 128, 256, 384],
            "ple.head_vocab_sizes": [127, 113, 109, 107],
        },
    ),
    "lfm2.5-8b-a1b": derived("lfm2-8b-a1b", "lfm2", [1, 2, 5, 6]),
    "nemotron-3-nano": Layout(
        "nemotron_h_moe", "pixtral",
        _ssm_keys(512, 2, 8) | WITH_SHARED | {
            "feed_forward_length": [0, 256] * 3, "attention.head_count_kv": [0, 0, 2, 0, 0, 0],
            "expert_shared_count": 1, "expert_weights_norm": True, "expert_weights_scale": 2.5,
            "attention.layer_norm_epsilon": 1e-5,
        },
        [
            "attn_norm.:256 " + layer for mixer in (MAMBA2, ATTENTION, MAMBA2)
            for layer in (mixer, UNGATED + BALANCED + "ffn_up_shexp.:256x256 ffn_down_shexp.:256x256")
        ],
    ),
    "granite-4.0-h": Layout(
        "granitehybrid", "dbrx",
        _ssm_keys(512, 2, 8) | WITH_SHARED | {
            "attention.head_count_kv": [0, 2] * 2, "attention.scale": 0.125, "embedding_scale": 1.0,
            "residual_scale": 1.0, "logit_scale": 1.0, "rope.scaling.finetuned": False,
        },
        _each(NORMS + EXPERTS + SHARED, MAMBA2, ATTENTION) * 2,
    ),
    "gemma-4-26b-a4b": derived("gemma-4-26b-a4b", "gemma4", [4, 5, 10, 11]),
    "gemma-4-31b": derived("gemma-4-12b", "gemma4", [4, 5, 10, 11]),
    "gemma-4-e4b": derived("gemma-4-e4b", "gemma4", [4, 5, 40, 41]),
    "gemma-3-12b": derived("gemma-3-1b", "gemma3", range(6)),  # Without RoPE scaling.
    "gpt-oss-20b": derived("gpt-oss-20b", "gpt-4o", range(4)),
    "muse-glimmer-30b": Layout(
        "muse-glimmer", "llama4", ALTERNATING | {"logit_scale": 0.2, "final_logit_softcapping": 20.0},
        [SANDWICH + ATTENTION + HEAD_NORMS + DENSE + "attn_gate.:256x256"] * 4,
    ),
    "laguna-xs": Layout(
        "laguna", "laguna",
        WINDOW | WITH_SHARED | {
            "leading_dense_block_count": 1, "expert_weights_norm": True, "expert_gating_func": 2,
            "rope.dimension_count": 32, "rope.dimension_count_swa": 64, "rope.freq_base_swa": 1e4,
        },
        _each(NORMS + ATTENTION + HEAD_NORMS + "attn_gate.:4x256 ", DENSE, *[EXPERTS + BALANCED + SHARED] * 3),
    ),
    "glm-4.7-flash": Layout(
        "deepseek2", "glm4",
        MIXTURE | {
            "attention.head_count_kv": 1, "attention.key_length": 288, "attention.value_length": 256,
            "attention.key_length_mla": 64, "attention.value_length_mla": 64, "attention.q_lora_rank": 256,
            "attention.kv_lora_rank": 256, "rope.dimension_count": 32, "leading_dense_block_count": 1,
            "expert_shared_count": 1, "expert_weights_scale": 1.8, "expert_weights_norm": True,
        },
        _each(NORMS + LATENT, DENSE, *[EXPERTS + BALANCED + SHARED] * 3),
    ),
    "devstral-small-2": derived("ministral-3-8b", "tekken", range(4)),
    "qwen3-coder-30b": derived("qwen3-30b-a3b", "qwen2", range(4)),
    "qwen3-8b": derived("ollama:qwen3:8b", "qwen2", range(4)),
    "qwen2.5-coder-7b": derived("ollama:minicpm-v:8b", "qwen2", range(4)),  # Its text model is Qwen2 7B.
    "llama-3.1-8b": derived("ollama:mistral:7b", "llama-bpe", range(4)),  # The same, without RoPE scaling.
}
LAYOUTS = POPULAR | {
    # No attention at all; and a recurrent state beside a sliding window.
    "mamba2": Layout(
        "mamba2", "olmo", _ssm_keys(512, 2, 8) | {"attention.head_count": 0, "attention.head_count_kv": 0},
        ["attn_norm.:256 " + MAMBA2] * 2,
    ),
    "lfm2-window": derived("lfm2.5-1.2b", "lfm2", [1, 2, 4, 5], WINDOW),
}
# fmt: on
RECURRENT = [name for name, each in LAYOUTS.items() if {"ssm.conv_kernel", "shortconv.l_cache"} & each.keys.keys()]
SLIDING = [name for name, each in LAYOUTS.items() if WINDOW.keys() & each.keys.keys() and name not in RECURRENT]


def popular_gguf(folder: Path, name: str, kind: str = "Q4_K", layout: Layout | None = None) -> Path:
    """Write `LAYOUTS[name]` or `layout` once, with matrices of the type `kind`. All types quantize the same weights."""
    path = folder / f"{name}-{kind}.gguf"
    return path if path.exists() else write_contents(path, *contents_of(layout or LAYOUTS[name]), kind)


def contents_of(layout: Layout) -> tuple[dict[str, Any], dict[str, np.ndarray]]:
    """Return a layout's keys and float32 tensors, by their full names. Copy a tensor before you modify it."""
    own = COMMON_KEYS | {"block_count": len(layout.layers)} | dict(layout.keys)
    keys = {f"{layout.family}.{key}": value for key, value in own.items()} | _tokenizer(layout.pre_tokenizer)
    keys |= {f"{layout.family}.{key}": np.array(value, np.uint64) for key, value in layout.wide.items()}
    tensors = dict(_random_tensors(layout.top, *layout.layers))
    if layout.family == "gemma4":  # It does not scale scores, so random weights would magnify rounding errors.
        tensors |= {name: value / 8 for name, value in tensors.items() if "q_norm" in name}
    return {"general.architecture": layout.family} | keys, tensors


@lru_cache(maxsize=16)
def _random_tensors(top: str, *layers: str) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(1)
    tensors = {}
    for prefix, specs in [("", top), *((f"blk.{number}.", layer) for number, layer in enumerate(layers))]:
        for tensor, sizes in (each.split(":") for each in specs.split()):
            shape = [int(size) for size in sizes.split("x")]
            tensors[prefix + tensor + "weight" * tensor.endswith(".")] = _random_tensor(rng, tensor, shape)
    for value in tensors.values():
        value.flags.writeable = False  # Tests share them.
    return tensors


def _random_tensor(rng: np.random.Generator, tensor: str, shape: list[int]) -> np.ndarray:
    if tensor == "ssm_a":  # heads that remember for hundreds of positions, as trained ones do
        return -np.exp(np.linspace(-6, 0, int(np.prod(shape)), dtype=np.float32)).reshape(shape)
    value = 0.06 * rng.standard_normal(shape, np.float32)
    if "conv" in tensor and shape[-1] < 8:
        return 8 * value
    return 1 + value if any(word in tensor for word in ("norm", "scale", "rope")) else value


def _tokenizer(splitter: str) -> dict[str, Any]:
    """`VOCAB_SIZE` entries, of the kind that the family has."""
    letters, gemma = "etaoinshrdlucmfw", splitter.startswith("gemma")
    first = ["<pad>", "<bos>", "<unk>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁", *letters]
    first, kinds = (first, [3, 3, 2, *[6] * 256]) if gemma else (byte_letters(), [])
    pairs = [(one, other) for one in letters for other in letters][: VOCAB_SIZE - 1 - len(first)]
    keys = {
        "model": {"gemma4": "gemma4", "gemma3": "llama"}.get(splitter, "gpt2"),
        "tokens": [*first, *map("".join, pairs), "<eos>"],
        "token_type": [*kinds, *[1] * (VOCAB_SIZE - 1 - len(kinds)), 3],
        "bos_token_id": 1,
        "eos_token_id": VOCAB_SIZE - 1,
        **({"scores": [0.0] * VOCAB_SIZE} if splitter == "gemma3" else {"merges": [" ".join(pair) for pair in pairs]}),
        **({} if gemma else {"pre": splitter}),
    }
    return {f"tokenizer.ggml.{key}": value for key, value in keys.items()}
