"""Small random models of many families, as Hugging Face directories, for comparing engines without downloads."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

VOCABULARY = 512
SHAPE: dict[str, Any] = {
    "vocab_size": VOCABULARY,
    "hidden_size": 256,
    "intermediate_size": 512,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 2048,
    "initializer_range": 0.08,
    "bos_token_id": None,
    "eos_token_id": None,
    "pad_token_id": None,
}
HEADS = {"head_dim": 64}
WINDOW = {"sliding_window": 32}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 256, "norm_topk_prob": True}
PLAIN_ROPE = {"rope_parameters": {"rope_type": "default", "rope_theta": 10000.0}}
HYBRID = HEADS | {
    "num_hidden_layers": 4, "layer_types": ["linear_attention", "full_attention"] * 2, "linear_num_key_heads": 2,
    "linear_num_value_heads": 4, "linear_key_head_dim": 64, "linear_value_head_dim": 64,
    "rope_parameters": {
        "rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.25, "mrope_section": [3, 3, 2],
    },
}  # fmt: skip
FAMILIES: dict[str, dict[str, Any]] = {
    "llama": {},
    "mistral": {"sliding_window": None},  # as in v0.2 and later
    "smollm3": {"num_hidden_layers": 4},
    "qwen2": {},
    "qwen3": HEADS,
    "gemma2": HEADS | WINDOW | {"query_pre_attn_scalar": 64},
    "gemma3_text": HEADS | WINDOW | {"query_pre_attn_scalar": 64, "num_hidden_layers": 7},  # every sixth is global
    "phi3": {},
    "qwen3_moe": HEADS | EXPERTS,
    "mixtral": {"num_local_experts": 4},
    "qwen3_5_text": HYBRID,
    "qwen3_5_moe_text": HYBRID | EXPERTS | {"shared_expert_intermediate_size": 256},
    "gpt_oss": HEADS | WINDOW | PLAIN_ROPE | {"num_local_experts": 4, "num_experts_per_tok": 2},
}
"""Config entries added to `SHAPE`, by `model_type`."""


def random_model(family: str, seed: int = 1, **changes: Any) -> Any:
    """Return a float32 `PreTrainedModel` whose weights are exact in bfloat16, so every engine runs the same model.

    `changes` override entries of its config.json.
    """
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(seed)
    config = AutoConfig.for_model(family, **SHAPE | FAMILIES.get(family, {}) | changes)
    model = AutoModelForCausalLM.from_config(config).float().eval()
    for name, weight in model.named_parameters():
        if name.endswith("A_log"):  # make heads retain state for hundreds of positions, as trained ones do
            weight.data = torch.linspace(-6, 0, len(weight))
        elif weight.ndim == 1:  # norms start as ones and biases as zeros, which would hide an engine ignoring them
            weight.data += 0.1 * torch.randn_like(weight)
        weight.data = weight.data.bfloat16().float()
    return model


def write_folder(model: Any, folder: Path) -> None:
    """Save a `PreTrainedModel` together with the byte-level tokenizer."""
    from dsdpmodels.pytorch import quietly

    with quietly():
        model.save_pretrained(folder)
    write_tokenizer(folder)


def write_tokenizer(folder: Path) -> None:
    """Write a byte-level tokenizer with `VOCABULARY` entries: all bytes, letter pairs and an end-of-text token."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    letters = "etaoinshrdlucmfw"
    merges = [(one, other) for one in letters for other in letters][: VOCABULARY - 257]
    entries = [*sorted(pre_tokenizers.ByteLevel.alphabet()), *(one + other for one, other in merges)]
    tokenizer = Tokenizer(models.BPE({entry: i for i, entry in enumerate(entries)}, merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<|end|>"])
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": "<|end|>"}), "utf-8")
