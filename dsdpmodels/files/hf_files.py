"""What config.json says of a model of the Llama type, and whether the own engine computes it as transformers does."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from dsdpmodels.base import UnsupportedModel

from ._stack_names import from_folder, is_supported_tensor
from ._stacks import Stack, StackFamily, stack_family, stack_of, text_fields
from ._unsupported import unsupported_setting
from .dense import ARCHITECTURES, FAMILIES, IN_GGUF, family_of, visible
from .gguf_blocks import Matrix, pieces
from .hf_weights import foreign_tensor, read_weights
from .known import Seen
from .rope import tables
from .safetensors_files import bf16_bits, from_bf16, read_json, read_safetensors

__all__ = [
    "LlamaConfig", "bf16_bits", "from_bf16", "function_digest", "known_digest", "parse_config", "read_config",
    "read_json", "read_safetensors", "read_weights", "refusal", "rope_tables", "weights_digest",
]  # fmt: skip

SUPPORTED = (
    f"a Llama-family model (architectures [{'] or ['.join(ARCHITECTURES)}]): silu, no biases but Qwen 2.5's, "
    "rope default, linear or llama3; and Qwen 3.5 or later, Qwen3-MoE and Mixtral"
)
ROPES = {
    "default": (),
    "linear": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"),
}
"""What each type of rope reads beside rope_theta."""


@dataclass(frozen=True)
class LlamaConfig:
    """What the forward needs from config.json."""

    vocab_rows: int  # rows of the embedding, padding included
    layers: int
    hidden: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate: int
    eps: float
    max_positions: int
    tied: bool
    rope: Mapping[str, Any]  # rope_type, rope_theta and the type's own parameters
    biases: bool = False  # queries, keys and values get one added
    head_norms: bool = False  # each head of queries and keys is normed
    stack: Stack | None = field(default=None, repr=False)  # None: every layer is a Llama's

    @property
    def family(self) -> str:
        """The architecture that a GGUF file of such a model names."""
        mine = self.biases, self.head_norms
        return next(name for name in IN_GGUF if (FAMILIES[name].biases, FAMILIES[name].head_norms) == mine)


def read_config(directory: Path) -> LlamaConfig:
    """Parse and judge `directory`/config.json. Raises UnsupportedModel naming the field and what is
    supported.
    """
    path = directory / "config.json"
    if not path.is_file():
        raise UnsupportedModel(f"{directory}: no config.json; expected a Hugging Face model directory")
    return parse_config(read_json(path), str(path))


def parse_config(raw: Mapping[str, Any], where: str) -> LlamaConfig:
    """`read_config` for a parsed object."""

    def refuse(what: str) -> UnsupportedModel:
        return UnsupportedModel(f"{where}: {what}. Supported models: {SUPPORTED}")

    family = family_of(raw) or stack_family(raw)
    if family is None:
        raise refuse(
            f"unsupported model: architectures is {raw.get('architectures') or []}, "
            f"model_type is {raw.get('model_type')!r}"
        )
    if why := unsupported_setting(raw):
        raise refuse(why)
    stacked = family if isinstance(family, StackFamily) else None
    raw = {**family.usual, **(text_fields(raw) if stacked else raw)}
    if raw.get("hidden_act", "silu") not in ("silu", "swish"):
        raise refuse(f"hidden_act is {raw['hidden_act']!r}, not silu or swish")
    for flag in ("attention_bias", "mlp_bias", "quantization_config"):
        if raw.get(flag):
            raise refuse(f"{flag} is set")
    try:
        rope, turned = _rope(raw)
        heads = int(raw["num_attention_heads"])
        head_dim = int(raw.get("head_dim") or int(raw["hidden_size"]) // heads)
        stack = stacked and stack_of(stacked, raw, head_dim, turned)
        if turned != 1 and not stack:
            raise UnsupportedModel("partial_rotary_factor is set, which is not supported for this model family")
        if stack and stack.experts:
            raw = {"intermediate_size": stack.experts.inner, **raw}
        config = LlamaConfig(
            vocab_rows=int(raw["vocab_size"]),
            layers=int(raw["num_hidden_layers"]),
            hidden=int(raw["hidden_size"]),
            heads=heads,
            kv_heads=int(raw.get("num_key_value_heads") or heads),
            head_dim=head_dim,
            intermediate=int(raw["intermediate_size"]),
            eps=float(raw.get("rms_norm_eps", 1e-6)),
            max_positions=visible(family, raw, int(raw.get("max_position_embeddings", 2048))),
            tied=bool(raw.get("tie_word_embeddings", False)),
            rope=rope,
            biases=family.biases,
            head_norms=family.head_norms,
            stack=stack,
        )
    except UnsupportedModel as error:
        raise refuse(str(error)) from error
    except (KeyError, TypeError, ValueError, AttributeError, ArithmeticError) as error:
        raise refuse(f"missing or malformed field ({type(error).__name__}: {error})") from error
    if config.hidden % 8 or config.intermediate % 8 or config.head_dim % 16 or config.heads % config.kv_heads:
        raise refuse(
            "hidden_size and intermediate_size must be multiples of 8, head_dim of 16, "
            "num_attention_heads of num_key_value_heads "
            f"(got {config.hidden}, {config.intermediate}, {config.head_dim}, "
            f"{config.heads} and {config.kv_heads})"
        )
    return config


def _rope(raw: Mapping[str, Any]) -> tuple[dict[str, Any], float]:
    """The rope's type with what it reads, and the share of a head that it turns. They are found where transformers
    finds them: rope_scaling hides rope_parameters.
    """
    section = dict(raw.get("rope_scaling") or raw.get("rope_parameters") or {})
    kind = section.get("rope_type", section.get("type", "default"))
    if kind not in ROPES:
        raise UnsupportedModel(f"rope_type is {kind!r}")
    theta = section.get("rope_theta", raw.get("rope_theta"))
    hidden = (raw.get("rope_parameters") or {}).get("rope_theta", theta)
    if theta != hidden:
        raise UnsupportedModel(
            "in config.json, rope_scaling overrides rope_parameters, whose rope_theta "
            f"{hidden} would be lost; merge the two sections"
        )
    turned = float(section.get("partial_rotary_factor", raw.get("partial_rotary_factor")) or 1)
    if kind == "llama3":
        length = section.get("original_max_position_embeddings", raw.get("max_position_embeddings", 2048))
        section["original_max_position_embeddings"] = raw.get("original_max_position_embeddings", length)
    found = {name: section[name] for name in ROPES[kind]}
    return {"rope_type": kind, "rope_theta": float(10000.0 if theta is None else theta), **found}, turned


def rope_tables(config: LlamaConfig, positions: int) -> tuple[np.ndarray, np.ndarray]:
    """(cos, sin), each float32 [positions, half of the numbers that rope turns in a head]."""
    return tables(config.rope, config.stack.rotated if config.stack else config.head_dim, positions)


def refusal(directory: Path) -> str:
    """Why the own engine cannot compute the model in `directory`; empty: it can."""
    try:
        config = read_config(directory)
    except UnsupportedModel as error:
        return str(error)
    if stack := config.stack:
        return foreign_tensor(directory, takes=lambda name: is_supported_tensor(stack, from_folder(name)))
    return foreign_tensor(directory, FAMILIES[config.family].tensors.values())


def own_architecture(directory: Path) -> str:
    """As config.json names it, of a model that the own engine computes; empty: it does not."""
    raw = read_json(directory / "config.json")
    family = family_of(raw) or stack_family(raw)
    return "" if family is None else family.architecture


def weights_digest(weights: Mapping[str, Matrix]) -> str:
    """Hex SHA-256 over (name, shape, bytes) of every tensor in order of name."""
    digest = hashlib.sha256()
    for name in sorted(weights):
        tensor = weights[name]
        digest.update(f"{name} {tensor.dtype} {list(tensor.shape)}\n".encode())
        for piece in pieces(tensor):
            digest.update(np.ascontiguousarray(piece).data)
    return digest.hexdigest()


def known_digest(weights: Mapping[str, Matrix], seen: Seen) -> str:
    """`weights_digest` of all tensors of some files; large ones are read for it once."""
    if known := seen.recall():
        return known
    digest = weights_digest(weights)
    if seen.size >= LARGE:
        seen.keep(digest)
    return digest


LARGE = 100_000_000
"""Bytes whose digest takes long enough to be kept."""
FIRST = LlamaConfig(49152, 30, 576, 9, 3, 64, 1536, 1e-5, 8192, True, {"rope_type": "default", "rope_theta": 100000.0})
"""SmolLM2-135M, whose function went by the name of its weights alone before others had to be told apart."""

LATER = ("biases", "head_norms", "stack")
"""Fields that earlier versions did not have: where they say nothing, a function keeps the name that it had there."""


def function_digest(config: LlamaConfig, weights: Mapping[str, Matrix], known: str | None = None) -> str:
    """Hex SHA-256 of all that the logits depend on: the weights, and what the forward reads of the configuration.

    `known`: the digest of the weights, where somebody has it.
    """
    digest = known or weights_digest(weights)
    idle = {"vocab_rows": 0, "max_positions": 0, "tied": False}  # the weights say the first, nothing reads the others
    if replace(config, **idle) == replace(FIRST, **idle):
        return digest
    fields = asdict(replace(config, **idle))
    fields = {name: value for name, value in fields.items() if name not in LATER or value}
    return hashlib.sha256(f"{digest}\n{json.dumps(fields, sort_keys=True)}\n".encode()).hexdigest()
