"""Write a Qwen 3.5 GGUF file with arbitrary widths and random weights. Forward pass time does not depend on values.

The output is still predictable: the layers contribute almost nothing, and the output head maps each token to the next
one in a long cycle. The embedding of a *hard* token has two halves. The first is copied from another token, and only
the second leads to the right successor. A draft head sees only the first, so after a hard token it is confidently
wrong.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from dsdplab.bench._gguf_writer import add_keys, finish
from dsdpmodels.files._tokenizer.token_bytes import BYTES

if TYPE_CHECKING:
    from gguf import GGUFWriter

HEAD_DIM, DELTA_HEAD_DIM, CONV_KERNEL_SIZE, FULL_ATTENTION_INTERVAL, ACTIVE_EXPERTS = 256, 128, 4, 4, 8
"""Hyperparameters shared by all models of the family: the head sizes of attention and of Gated DeltaNet, the
convolution kernel size, the distance between full-attention layers, and the experts used per token."""
QUANT_TYPE = "Q4_0"
"""The type that llama.cpp runs fastest on a CPU. The built-in engine is equally fast with any 4-bit type."""
HARD_FRACTION = 0.25
"""Fraction of tokens whose successor a draft head mispredicts."""
LAYER_SCALE = 0.01
"""Scale factor for each layer's contribution to the residual stream."""
RANDOM_ROWS = 256
"""Number of random rows generated per matrix. Larger matrices repeat them."""


@dataclass(frozen=True, slots=True)
class Widths:
    layers: int
    hidden: int
    heads: int
    kv_heads: int
    key_heads: int
    value_heads: int
    inner: int
    """Intermediate size of the MLP, or of each expert."""
    vocabulary: int
    experts: int = 0


REAL_WIDTHS = {
    "qwen3.8-27b": Widths(4, 5120, 24, 4, 16, 48, 17408, 248320 // 16),
    "qwen3.6-35b-a3b": Widths(4, 2048, 16, 2, 16, 32, 512, 248320 // 10, experts=256),
}
"""Real widths, with four layers. The vocabulary shrinks in proportion, to keep the output head's share of the time."""


def write_qwen(path: Path, w: Widths, head: bool = False, drafter: bool = False) -> Path:
    """Write the file. `head` adds a draft head. A `drafter` is wrong as often as a head, but on different tokens.

    Files with the same vocabulary size share the cycle. Raises LibraryError without llama.cpp, which does the
    quantization.
    """
    from gguf import GGUFWriter

    writer = GGUFWriter(path, "qwen35moe" if w.experts else "qwen35")
    _add_keys(writer, w, head)
    tensors = RandomTensors(writer)
    embedding, output = _embedding_and_output(w, drafter)
    tensors.add_quantized("token_embd", embedding)
    tensors.add_quantized("output", output)
    tensors.vector("output_norm.weight", w.hidden)
    for layer in range(w.layers + head):
        prefix = f"blk.{layer}."
        (_add_delta if layer < w.layers and (layer + 1) % FULL_ATTENTION_INTERVAL else _add_attention)(
            tensors, prefix, w
        )
        _add_mlp(tensors, prefix, w)
        for norm in ("attn_norm", "post_attention_norm"):
            tensors.vector(f"{prefix}{norm}.weight", w.hidden)
    if head:
        for norm in ("enorm", "hnorm", "shared_head_norm"):
            tensors.vector(f"blk.{w.layers}.nextn.{norm}.weight", w.hidden)
        first_half = np.eye(w.hidden, 2 * w.hidden, dtype=np.float32) * (np.arange(w.hidden) < w.hidden // 2)[:, None]
        tensors.add_quantized(f"blk.{w.layers}.nextn.eh_proj", first_half)
    return finish(writer)


def _embedding_and_output(w: Widths, drafter: bool) -> tuple[np.ndarray, np.ndarray]:
    """Return the embedding and output head, float32 [vocabulary, hidden]. The cycle skips bytes and the last token."""
    cycle = np.random.default_rng(0).permutation(np.arange(len(BYTES), w.vocabulary - 1))
    rng, half = np.random.default_rng(1 + drafter), w.hidden // 2
    embedding, output = np.zeros((2, w.vocabulary, w.hidden), np.float32)
    embedding[:, :half] = rng.choice(np.array([-1, 1], np.float32), (w.vocabulary, half))
    is_hard = rng.random(len(cycle)) < HARD_FRACTION
    hard, successors = cycle[is_hard], np.roll(cycle, -1)
    output[successors[~is_hard]] = embedding[cycle[~is_hard]]
    if not drafter:
        embedding[hard, half:] = embedding[hard, :half]
        output[successors[is_hard], half:] = 2 * embedding[hard, half:]
    embedding[hard, :half] = embedding[rng.choice(cycle[~is_hard], len(hard)), :half]
    return embedding, output * np.float32(32 / w.hidden)


class RandomTensors:
    """Adds tensors to a GGUF file. `kind` is the type of the matrices."""

    def __init__(self, writer: GGUFWriter, kind: str = QUANT_TYPE) -> None:
        from gguf import GGMLQuantizationType

        self._writer, self._kind, self._rng = writer, GGMLQuantizationType[kind], np.random.default_rng(3)
        self._cache: dict[tuple[tuple[int, ...], float], np.ndarray] = {}

    def _quantize(self, value: np.ndarray) -> np.ndarray:
        from dsdpmodels.llamacpp.quantise import quantise

        return quantise(value, self._kind)

    def add_quantized(self, name: str, value: np.ndarray) -> None:
        self._writer.add_tensor(f"{name}.weight", self._quantize(value), raw_dtype=self._kind)

    def matrix(self, name: str, *shape: int, scale: float = 1.0) -> None:
        if (shape, scale) not in self._cache:
            some = self._quantize(self._rng.normal(0, scale / shape[-1] ** 0.5, (RANDOM_ROWS, shape[-1])))
            self._cache[shape, scale] = np.resize(some, (*shape[:-1], some.shape[1]))
        self._writer.add_tensor(f"{name}.weight", self._cache[shape, scale], raw_dtype=self._kind)

    def vector(self, name: str, *shape: int, mean: float = 1.0, spread: float = 0.0) -> None:
        """Add a float32 tensor: a vector or a small matrix."""
        self._writer.add_tensor(name, self._rng.normal(mean, spread, shape).astype(np.float32))


def _add_delta(tensors: RandomTensors, prefix: str, w: Widths) -> None:
    values = DELTA_HEAD_DIM * w.value_heads
    channels = 2 * DELTA_HEAD_DIM * w.key_heads + values
    gates = dict.fromkeys(("ssm_alpha", "ssm_beta"), w.value_heads)
    for name, rows in {"attn_qkv": channels, "attn_gate": values, **gates}.items():
        tensors.matrix(prefix + name, rows, w.hidden)
    tensors.matrix(prefix + "ssm_out", w.hidden, values, scale=LAYER_SCALE)
    tensors.vector(prefix + "ssm_conv1d.weight", channels, CONV_KERNEL_SIZE, mean=0.0, spread=0.5)
    tensors.vector(prefix + "ssm_dt.bias", w.value_heads, mean=0.0)
    tensors.vector(prefix + "ssm_a", w.value_heads, mean=-0.3)
    tensors.vector(prefix + "ssm_norm.weight", DELTA_HEAD_DIM)


def _add_attention(tensors: RandomTensors, prefix: str, w: Widths) -> None:
    for name, heads in (("q", 2 * w.heads), ("k", w.kv_heads), ("v", w.kv_heads)):
        tensors.matrix(f"{prefix}attn_{name}", HEAD_DIM * heads, w.hidden)
    tensors.matrix(prefix + "attn_output", w.hidden, HEAD_DIM * w.heads, scale=LAYER_SCALE)
    for name in "qk":
        tensors.vector(f"{prefix}attn_{name}_norm.weight", HEAD_DIM)


def _add_mlp(tensors: RandomTensors, prefix: str, w: Widths) -> None:
    for ending, count in ({"_shexp": (), "_exps": (w.experts,)} if w.experts else {"": ()}).items():
        tensors.matrix(f"{prefix}ffn_gate{ending}", *count, w.inner, w.hidden)
        tensors.matrix(f"{prefix}ffn_up{ending}", *count, w.inner, w.hidden)
        tensors.matrix(f"{prefix}ffn_down{ending}", *count, w.hidden, w.inner, scale=LAYER_SCALE)
    if w.experts:
        tensors.vector(prefix + "ffn_gate_inp.weight", w.experts, w.hidden, mean=0.0, spread=w.hidden**-0.5)
        tensors.vector(prefix + "ffn_gate_inp_shexp.weight", w.hidden, mean=0.0, spread=w.hidden**-0.5)


def _add_keys(writer: GGUFWriter, w: Widths, head: bool) -> None:
    keys = {
        "block_count": w.layers + head, "context_length": 4096, "embedding_length": w.hidden,
        "feed_forward_length": w.inner, "attention.head_count": w.heads, "attention.head_count_kv": w.kv_heads,
        "attention.key_length": HEAD_DIM, "attention.value_length": HEAD_DIM, "rope.dimension_count": HEAD_DIM // 4,
        "ssm.conv_kernel": CONV_KERNEL_SIZE, "ssm.state_size": DELTA_HEAD_DIM, "ssm.group_count": w.key_heads,
        "ssm.time_step_rank": w.value_heads, "ssm.inner_size": DELTA_HEAD_DIM * w.value_heads,
        "full_attention_interval": FULL_ATTENTION_INTERVAL, "nextn_predict_layers": int(head),
    }  # fmt: skip
    if w.experts:
        keys |= {"expert_count": w.experts, "expert_used_count": min(ACTIVE_EXPERTS, w.experts // 2)}
        keys |= {"expert_feed_forward_length": w.inner, "expert_shared_feed_forward_length": w.inner}
    add_keys(writer, keys, f"{writer.arch}.")
    writer.add_layer_norm_rms_eps(1e-6)
    writer.add_rope_freq_base(1e7)
    writer.add_rope_dimension_sections([11, 11, 10, 0])
    add_tokenizer(writer, w.vocabulary)


def add_tokenizer(writer: GGUFWriter, vocabulary: int) -> None:
    """Add a byte-level tokenizer with that many tokens."""
    words = [f"t{number}" for number in range(vocabulary - len(BYTES) - 1)]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("qwen35")
    writer.add_token_list([*BYTES, *words, "<|im_end|>"])
    writer.add_token_types([1] * (vocabulary - 1) + [3])
    writer.add_token_merges(["t 0"])
    writer.add_eos_token_id(vocabulary - 1)
