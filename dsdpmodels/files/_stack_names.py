"""Map the tensor names of a hybrid or MoE model (`Stack`) to transformers' names, which the built-in engine uses."""

from __future__ import annotations

import re

from ._stacks import ATTENTION, DELTA, DENSE, EXPERTS, Stack
from .layer_names import LAYER, PICTURES

DRAFT_HEAD = "mtp."
"""Name prefix of the tensors of a built-in draft head."""
PROJECTIONS = ("gate", "up", "down")
TOP = {
    "token_embd.weight": "model.embed_tokens.weight", "output_norm.weight": "model.norm.weight",
    "output.weight": "lm_head.weight",
}  # fmt: skip
_NORMS = {
    "attn_norm.weight": "input_layernorm.weight", "ffn_norm.weight": "post_attention_layernorm.weight",
    "post_attention_norm.weight": "post_attention_layernorm.weight",
}  # fmt: skip
_BLOCKS = {
    ATTENTION: {
        **{f"attn_{letter}.weight": f"self_attn.{letter}_proj.weight" for letter in "qkv"},
        **{f"attn_{letter}_norm.weight": f"self_attn.{letter}_norm.weight" for letter in "qk"},
        "attn_output.weight": "self_attn.o_proj.weight",
    },
    DELTA: {
        "attn_qkv.weight": "linear_attn.in_proj_qkv.weight", "attn_gate.weight": "linear_attn.in_proj_z.weight",
        "ssm_alpha.weight": "linear_attn.in_proj_a.weight", "ssm_beta.weight": "linear_attn.in_proj_b.weight",
        "ssm_conv1d.weight": "linear_attn.conv1d.weight", "ssm_norm.weight": "linear_attn.norm.weight",
        "ssm_out.weight": "linear_attn.out_proj.weight", "ssm_dt.bias": "linear_attn.dt_bias",
        "ssm_a": "linear_attn.A",  # which is -exp(A_log)
    },
    DENSE: {f"ffn_{name}.weight": f"mlp.{name}_proj.weight" for name in PROJECTIONS},
    EXPERTS: {
        **{f"ffn_{name}_exps.weight": f"mlp.experts.{name}_proj" for name in (*PROJECTIONS, "gate_up")},
        **{f"ffn_{name}_shexp.weight": f"mlp.shared_expert.{name}_proj.weight" for name in PROJECTIONS},
        "ffn_gate_inp.weight": "mlp.gate.weight", "ffn_gate_inp_shexp.weight": "mlp.shared_expert_gate.weight",
    },
}  # fmt: skip
"""For each kind of block: the engine's tensor names by GGUF name."""
_DRAFT_HEAD_NAMES = {
    "nextn.eh_proj.weight": "fc.weight", "nextn.enorm.weight": "pre_fc_norm_embedding.weight",
    "nextn.hnorm.weight": "pre_fc_norm_hidden.weight", "nextn.shared_head_norm.weight": "norm.weight",
}  # fmt: skip
IN_LAYER = _NORMS | {name: ours for names in _BLOCKS.values() for name, ours in names.items()}
_IN_FOLDERS = {
    DELTA: re.compile(r"linear_attn\.A_log"),
    EXPERTS: re.compile(r"mlp\.experts\.\d+\.(gate|up|down)_proj\.weight"),
}
"""Tensor names that occur only in Hugging Face directories."""
_SPELLINGS = {
    "model.language_model.": "model.", ".block_sparse_moe.": ".mlp.", ".w1.": ".gate_proj.", ".w3.": ".up_proj.",
    ".w2.": ".down_proj.",
}  # fmt: skip
_BLOCK = re.compile(r"blk\.(\d+)\.(.+)")


def from_folder(name: str) -> str | None:
    """Return the engine's name for a tensor in a Hugging Face directory, or None for a vision tensor."""
    for theirs, ours in _SPELLINGS.items():
        name = name.replace(theirs, ours)
    return None if name.startswith(PICTURES) else name


def from_gguf(name: str, layers: int) -> str:
    """Return the engine's name for a GGUF tensor; unknown names are unchanged. A draft head follows the `layers`."""
    found = _BLOCK.fullmatch(name)
    if found is None:
        return TOP.get(name, name)
    number, part = int(found[1]), found[2]
    if number < layers:
        return f"model.layers.{number}.{IN_LAYER[part]}" if part in IN_LAYER else name
    if number == layers and part in _DRAFT_HEAD_NAMES:
        return DRAFT_HEAD + _DRAFT_HEAD_NAMES[part]
    return f"{DRAFT_HEAD}layers.{number - layers}.{IN_LAYER.get(part, part)}"


def is_supported_tensor(stack: Stack, name: str | None) -> bool:
    """Return whether the built-in engine uses the tensor with this name, or the logits do not depend on it."""
    if name is None or name in TOP.values() or name.startswith(DRAFT_HEAD):
        return True
    found = LAYER.fullmatch(name)
    if found is None or int(found[1]) >= len(stack.layers):
        return False
    part = found[2]
    if part.startswith("mlp.shared_expert") and not (stack.experts and stack.experts.shared):
        return False
    return part in _NORMS.values() or any(
        part in _BLOCKS[kind].values() or (kind in _IN_FOLDERS and _IN_FOLDERS[kind].fullmatch(part))
        for kind in stack.layers[int(found[1])]
    )
