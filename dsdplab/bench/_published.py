"""Read the facts in `published/`, and derive smaller models from them."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any

Shapes = dict[str, tuple[int, ...]]
"""Tensor shapes by GGUF name, with the length of a row last."""


@cache
def read_entries(file: str) -> dict[str, dict[str, Any]]:
    """Return the entries of `gguf.jsonl` or `folders.jsonl` by name."""
    lines = (Path(__file__).parent / "published" / file).read_text("utf-8").splitlines()
    return {entry["name"]: entry for entry in map(json.loads, lines)}


def by_tensor(groups: Mapping[str, str]) -> dict[str, str]:
    """Expand an entry's shapes or types to one value per tensor."""
    found: dict[str, str] = {}
    for key, names in groups.items():
        value, _, layers = key.partition("@")
        spans = [span.split("-") for span in layers.split(",") if span]
        prefixes = [f"blk.{n}." for span in spans for n in range(int(span[0]), int(span[-1]) + 1)] or [""]
        found |= {prefix + name + "weight" * name.endswith("."): value for prefix in prefixes for name in names.split()}
    return found


@dataclass(frozen=True)
class Header:
    """The keys and tensor shapes of a GGUF file."""

    architecture: str
    keys: dict[str, Any]
    """Without the architecture's prefix, and without `block_count`."""
    layers: Sequence[Shapes]
    top: Shapes
    """Tensors outside the layers, such as the embedding and the final norm."""

    @classmethod
    def published(cls, name: str, file: str = "gguf.jsonl") -> Header:
        entry = read_entries(file)[name]
        keys = dict(entry["keys"])
        layers: list[Shapes] = [{} for _ in range(keys.pop("block_count"))]
        top: Shapes = {}
        for tensor, sizes in by_tensor(entry["shapes"]).items():
            group = top
            if tensor.startswith("blk."):
                _, number, tensor = tensor.split(".", 2)
                group = layers[int(number)]
            group[tensor] = tuple(map(int, sizes.split("x")))
        return cls(entry["architecture"], keys, layers, top)

    @property
    def vocabulary(self) -> int:
        return self.top["token_embd.weight"][0]

    def shapes(self) -> Shapes:
        """Return all tensors under their full names."""
        layers = enumerate(self.layers)
        return self.top | {f"blk.{n}.{name}": shape for n, layer in layers for name, shape in layer.items()}

    def select(self, numbers: Sequence[int]) -> Header:
        """Keep some layers. The vocabulary shrinks in proportion, so that the output head keeps its share of time."""
        count = len(self.layers)
        keys = dict(self.keys)
        for key, value in self.keys.items():
            if _is_per_layer(key, value):
                keys[key] = [value[n] for n in numbers]
            elif key in ("attention.shared_kv_layers", "nextn_predict_layers"):
                keys[key] = sum(n >= count - value for n in numbers)
            elif key == "leading_dense_block_count":
                keys[key] = sum(n < value for n in numbers)
        selected = replace(self, layers=[self.layers[n] for n in numbers])
        return selected.resize(keys, self.vocabulary * len(numbers) // count // 64 * 64)

    def resize(self, changes: Mapping[str, Any], vocabulary: int) -> Header:
        """Change keys, and give every tensor the shape that they imply."""
        keys = {**self.keys, **changes}
        if "vocab_size" in keys:
            keys["vocab_size"] = vocabulary
        common = keys | {"vocab_size": vocabulary, "block_count": len(self.layers)}
        layers = [_implied_shapes(common, number, layer) for number, layer in enumerate(self.layers)]
        return replace(self, keys=keys, layers=layers, top=_implied_shapes(common, 0, self.top))


def _is_per_layer(key: str, value: Any) -> bool:
    return isinstance(value, list) and key != "rope.dimension_sections"


def _implied_shapes(keys: Mapping[str, Any], layer: int, names: Collection[str]) -> Shapes:
    size = defaultdict(int, {key: value[layer] if _is_per_layer(key, value) else value for key, value in keys.items()})
    hidden = size["embedding_length"]
    heads = size["attention.head_count"]
    head_dim = size["attention.key_length"] or hidden // heads
    rotated = size["rope.dimension_count"] or head_dim
    if size["attention.sliding_window_pattern"]:
        head_dim = size["attention.key_length_swa"]
    queries = heads * head_dim
    cached = size["attention.head_count_kv"] * head_dim
    inner = size["feed_forward_length"]
    experts = size["expert_count"]
    expert = size["expert_feed_forward_length"] or inner
    shared = size["expert_shared_feed_forward_length"]
    values = size["ssm.inner_size"]
    channels = values + 2 * size["ssm.state_size"] * size["ssm.group_count"]
    per_layer = size["embedding_length_per_layer_input"]
    groups: Shapes = {
        "token_embd output": (size["vocab_size"], hidden),
        "rope_freqs rope_factors_long rope_factors_short": (rotated // 2,),
        "attn_q": (queries * (2 if size["full_attention_interval"] else 1), hidden),  # Qwen 3.5 adds a gate.
        "attn_k attn_v": (cached, hidden),
        "attn_qkv": (channels or queries + 2 * cached, hidden),
        "attn_output": (hidden, queries),
        "attn_q_norm attn_k_norm": (head_dim,),
        "attn_sinks": (heads,),
        "ffn_gate ffn_up": (inner * (1 if "ffn_gate.weight" in names else 2), hidden),
        "ffn_down": (hidden, inner),
        "ffn_gate_inp": (experts, hidden),
        "ffn_gate_exps ffn_up_exps": (experts, expert, hidden),
        "ffn_gate_up_exps": (experts, 2 * expert, hidden),
        "ffn_down_exps": (experts, hidden, expert),
        "ffn_down_exps.scale exp_probs_b.bias": (experts,),
        "ffn_gate_shexp ffn_up_shexp": (shared, hidden),
        "ffn_down_shexp": (hidden, shared),
        "attn_gate": (values, hidden),
        "ssm_out": (hidden, values),
        "ssm_alpha ssm_beta": (size["ssm.time_step_rank"], hidden),
        "ssm_a ssm_dt.bias": (size["ssm.time_step_rank"],),
        "ssm_conv1d": (channels, size["ssm.conv_kernel"]),
        "ssm_norm": (size["ssm.state_size"],),
        "shortconv.conv": (hidden, size["shortconv.l_cache"]),
        "shortconv.in_proj": (3 * hidden, hidden),
        "shortconv.out_proj": (hidden, hidden),
        "per_layer_token_embd": (size["vocab_size"], per_layer * size["block_count"]),
        "per_layer_model_proj": (per_layer * size["block_count"], hidden),
        "per_layer_proj_norm": (per_layer,),
        "inp_gate": (per_layer, hidden),
        "proj": (hidden, per_layer),
        "layer_output_scale": (1,),
        "nextn.eh_proj": (hidden, 2 * hidden),
    }
    shapes = {name: shape for group, shape in groups.items() for name in group.split()}
    shapes |= {f"{name}.bias": shape[:-1] for name, shape in shapes.items()}
    return {name: shapes.get(name.removesuffix(".weight"), (hidden,)) for name in names}
