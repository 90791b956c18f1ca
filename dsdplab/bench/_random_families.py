"""Write GGUF files with the widths of published models, a few of their layers, and random weights.

The vocabulary shrinks with the number of layers, so that the output head keeps its share of the time.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dsdplab.bench._gguf_writer import add_keys, finish
from dsdplab.bench._random_qwen import LAYER_SCALE, RandomTensors, add_tokenizer

Shapes = dict[str, tuple[int, ...]]
"""Tensor shapes by GGUF name, with the length of a row last."""


@dataclass(frozen=True)
class Slice:
    """Some layers of a model."""

    architecture: str
    keys: Mapping[str, Any]
    """GGUF keys, without the architecture's prefix."""
    layers: Sequence[Shapes]
    top: Shapes
    """Tensors outside the layers, such as the embedding and the final norm."""
    experts_kind: str = "Q4_0"
    kind: str = "Q4_0"
    """The type of all other matrices."""


def _norms(size: int, *names: str) -> Shapes:
    return {f"{name}.weight": (size,) for name in names}


def _matrices(**shapes: tuple[int, ...]) -> Shapes:
    return {f"{name}.weight": shape for name, shape in shapes.items()}


def _metadata(hidden: int, ffn_size: int, heads: int, kv_heads: int | list[int], head_dim: int) -> dict[str, Any]:
    return {
        "context_length": 4096,
        "embedding_length": hidden,
        "feed_forward_length": ffn_size,
        "attention.head_count": heads,
        "attention.head_count_kv": kv_heads,
        "attention.key_length": head_dim,
        "attention.value_length": head_dim,
        "attention.layer_norm_rms_epsilon": 1e-6,
        "rope.freq_base": 1e6,
    }


def _attention(hidden: int, heads: int, kv_heads: int, head_dim: int, projections: str = "kv") -> Shapes:
    """Return the attention matrices. ``projections`` says which of the K and V projections the layer has."""
    cached = {f"attn_{letter}": (kv_heads * head_dim, hidden) for letter in projections}
    return _matrices(attn_q=(heads * head_dim, hidden), **cached, attn_output=(hidden, heads * head_dim))


def _mlp(hidden: int, ffn_size: int, experts: int = 0) -> Shapes:
    shapes = {"ffn_gate": (ffn_size, hidden), "ffn_up": (ffn_size, hidden), "ffn_down": (hidden, ffn_size)}
    if not experts:
        return _matrices(**shapes)
    stacked = {f"{name}_exps": (experts, *shape) for name, shape in shapes.items()}
    return _matrices(ffn_gate_inp=(experts, hidden), **stacked)


def _moe_metadata(experts: int, active_experts: int, ffn_size: int) -> dict[str, int]:
    return {"expert_count": experts, "expert_used_count": active_experts, "expert_feed_forward_length": ffn_size}


def _global_tensors(hidden: int, vocabulary: int, norm: str = "output_norm") -> Shapes:
    return _matrices(token_embd=(vocabulary // 64 * 64, hidden)) | _norms(hidden, norm)


def _llama(name: str, hidden: int, ffn_size: int, heads: int, kv_heads: int, vocabulary: int, **more: Any) -> Slice:
    layer = _norms(hidden, "attn_norm", "ffn_norm") | _attention(hidden, heads, kv_heads, 128) | _mlp(hidden, ffn_size)
    keys = _metadata(hidden, ffn_size, heads, kv_heads, 128) | more
    return Slice(name, keys, [layer] * 4, _global_tensors(hidden, vocabulary))


def _phi() -> Slice:
    layer = _matrices(attn_qkv=(5120, 3072), attn_output=(3072, 3072), ffn_up=(16384, 3072), ffn_down=(3072, 8192))
    keys = _metadata(3072, 8192, 24, 8, 128) | {"rope.dimension_count": 96, "attention.sliding_window": 262144}
    return Slice("phi3", keys, [layer | _norms(3072, "attn_norm", "ffn_norm")] * 4, _global_tensors(3072, 200064 // 8))


def _gemma_layer(
    hidden: int, ffn_size: int, heads: int, kv_heads: int, head_dim: int, projections: str = "kv"
) -> Shapes:
    norms = _norms(hidden, "attn_norm", "ffn_norm", "post_attention_norm", "post_ffw_norm")
    norms |= _norms(head_dim, "attn_q_norm", *["attn_k_norm"] * bool(projections))
    return norms | _attention(hidden, heads, kv_heads, head_dim, projections) | _mlp(hidden, ffn_size)


def _gemma3() -> Slice:
    keys = _metadata(2560, 10240, 8, 4, 256) | {"attention.sliding_window": 1024}
    return Slice("gemma3", keys, [_gemma_layer(2560, 10240, 8, 4, 256)] * 6, _global_tensors(2560, 262208 * 6 // 34))


def _gemma4_keys(window: int, shared: int, per_layer: int) -> dict[str, Any]:
    return {
        "attention.sliding_window": window,
        "attention.sliding_window_pattern": [True, False] * 2,
        "attention.key_length_swa": 256,
        "attention.value_length_swa": 256,
        "attention.shared_kv_layers": shared,
        "rope.dimension_count": 512,
        "rope.dimension_count_swa": 256,
        "rope.freq_base_swa": 1e4,
        "final_logit_softcapping": 30.0,
        "embedding_length_per_layer_input": per_layer,
    }


def _gemma4_small() -> Slice:
    inputs = _matrices(inp_gate=(256, 2560), proj=(2560, 256)) | _norms(2560, "post_norm")
    layers = [
        _gemma_layer(2560, 10240, 8, 2, head_dim, projections) | inputs
        for projections in ("kv", "")
        for head_dim in (256, 512)
    ]
    top = _global_tensors(2560, 262144 * 4 // 42) | _norms(256, "rope_freqs", "per_layer_proj_norm")
    top |= _matrices(per_layer_token_embd=(top["token_embd.weight"][0], 1024), per_layer_model_proj=(1024, 2560))
    return Slice("gemma4", _metadata(2560, 10240, 8, 2, 512) | _gemma4_keys(512, 2, 256), layers, top)


def _gemma4_mixture() -> Slice:
    experts = _matrices(ffn_gate_inp=(128, 2816), ffn_gate_up_exps=(128, 1408, 2816), ffn_down_exps=(128, 2816, 704))
    experts |= _norms(2816, "pre_ffw_norm_2", "post_ffw_norm_1", "post_ffw_norm_2")
    experts |= {"ffn_gate_inp.scale": (2816,), "ffn_down_exps.scale": (128,)}
    pair = _gemma_layer(2816, 2112, 16, 8, 256), _gemma_layer(2816, 2112, 16, 2, 512, "k")
    keys = _metadata(2816, 2112, 16, [8, 2] * 2, 512) | _gemma4_keys(1024, 0, 0) | _moe_metadata(128, 8, 704)
    top = _global_tensors(2816, 262144 * 4 // 30) | _norms(256, "rope_freqs")
    return Slice("gemma4", keys, [layer | experts for layer in pair] * 2, top)


def _lfm2(experts: int) -> Slice:
    conv = {"shortconv.conv": (2048, 3), "shortconv.in_proj": (6144, 2048), "shortconv.out_proj": (2048, 2048)}
    attention = _attention(2048, 32, 8, 64) | _norms(64, "attn_q_norm", "attn_k_norm")
    rest = _norms(2048, "attn_norm", "ffn_norm") | _mlp(2048, 1792 if experts else 8192, experts)
    kv_heads = [0, 0, 8, 0]
    keys = _metadata(2048, 8192, 32, kv_heads, 64) | {"shortconv.l_cache": 3}
    if experts:
        rest |= {"exp_probs_b.bias": (experts,)}
        keys |= _moe_metadata(experts, 4, 1792) | {"leading_dense_block_count": 0, "expert_gating_func": 2}
    layers = [(attention if heads else _matrices(**conv)) | rest for heads in kv_heads]
    top = _global_tensors(2048, 65536 * 4 // (24 if experts else 16), "token_embd_norm")
    return Slice("lfm2moe" if experts else "lfm2", keys, layers, top)


def _gpt_oss() -> Slice:
    layer = _attention(2880, 64, 8, 64) | _mlp(2880, 2880, 32)
    layer |= {name.replace(".weight", ".bias"): shape[:-1] for name, shape in layer.items()}
    layer |= _norms(2880, "attn_norm", "post_attention_norm") | _norms(64, "attn_sinks")
    keys = _metadata(2880, 2880, 64, 8, 64) | _moe_metadata(32, 4, 2880) | {"attention.sliding_window": 128}
    top = _global_tensors(2880, 201088 * 2 // 24)
    return Slice("gpt-oss", keys, [layer] * 2, top | {"output.weight": top["token_embd.weight"]}, "MXFP4")


FAMILY_SLICES = {
    "smollm3-3b": _llama("smollm3", 2048, 11008, 16, 4, 128256 // 9),
    "phi-4-mini": _phi(),
    "granite-3.3-8b": _llama("granite", 4096, 12800, 32, 8, 49159 // 10, logit_scale=16.0, residual_scale=0.22),
    "ministral-3-8b": _llama("mistral3", 4096, 14336, 32, 8, 131072 * 4 // 34),
    "gemma-3-4b": _gemma3(),
    "gemma-4-e4b": _gemma4_small(),
    "gemma-4-26b-a4b": _gemma4_mixture(),
    "lfm2-1.2b": _lfm2(0),
    "lfm2-8b-a1b": _lfm2(32),
    "gpt-oss-20b": _gpt_oss(),
}
FAMILY_SLICES |= {
    f"smollm3-3b-{kind.lower()}": replace(FAMILY_SLICES["smollm3-3b"], kind=kind) for kind in ("Q5_0", "Q5_1", "IQ4_XS")
}


def write_slice(path: Path, model: Slice) -> Path:
    """Write the file. Raises LibraryError without llama.cpp, which does the quantization."""
    from gguf import GGUFWriter

    writer = GGUFWriter(path, model.architecture)
    add_keys(writer, {**model.keys, "block_count": len(model.layers)}, f"{model.architecture}.")
    add_tokenizer(writer, model.top["token_embd.weight"][0])
    dense = RandomTensors(writer, model.kind)
    experts = RandomTensors(writer, model.experts_kind)
    layers = {f"blk.{n}.{name}": shape for n, layer in enumerate(model.layers) for name, shape in layer.items()}
    for name, shape in (model.top | layers).items():
        if name.endswith(".bias"):
            dense.vector(name, *shape, mean=0.0)
        elif len(shape) == 1:
            dense.vector(name, *shape)
        elif name.endswith(("ffn_gate_inp.weight", "shortconv.conv.weight")):
            dense.vector(name, *shape, mean=0.0, spread=shape[-1] ** -0.5)
        else:
            # Small layer outputs keep the tokens' rows distinct, so that they choose different experts.
            scale = LAYER_SCALE if name.startswith("blk.") else shape[-1] ** 0.5
            (experts if len(shape) == 3 else dense).matrix(name.removesuffix(".weight"), *shape, scale=scale)
    return finish(writer)
