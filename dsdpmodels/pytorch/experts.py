"""Batch-invariant mixture-of-experts layers, which run each expert on blocks of a fixed size.

transformers batches all rows routed to an expert, so the batch size, and thus a row's bits, depend on the other rows.
Here every matmul is zero-padded to the same number of rows. Weights are read in place.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from transformers.integrations.moe import ExpertsInterface

NAME = "dsdp_blocks"
BLOCK = 8  # rows; on a CPU they take little longer than one


def compute(
    module: Any, hidden_states: torch.Tensor, top_k_index: torch.Tensor, top_k_weights: torch.Tensor
) -> torch.Tensor:
    """Run the experts for transformers. States are [rows, hidden]; expert indices and weights are [rows, chosen]."""
    chosen, experts = top_k_index.shape[-1], top_k_index.reshape(-1)
    results = hidden_states.new_empty(len(experts), hidden_states.shape[-1])
    by_expert = experts.argsort(stable=True).split(experts.bincount(minlength=len(module.down_proj)).tolist())
    for expert, indices in enumerate(by_expert):
        for part in indices.split(BLOCK) if len(indices) else ():
            block = F.pad(hidden_states[part // chosen], (0, 0, 0, BLOCK - len(part)))
            results[part] = _run_expert(module, expert, block)[: len(part)]
    if module.has_post_expert_norm:
        results = module.post_expert_norm(results)
    weighted = results * top_k_weights.reshape(-1, 1)
    return weighted.view(*top_k_index.shape, -1).sum(1).to(hidden_states.dtype)


def _run_expert(module: Any, expert: int, block: torch.Tensor) -> torch.Tensor:
    if module.has_gate:
        activated = module._apply_gate(_linear(module, "gate_up_proj", expert, block))
    else:
        activated = module.act_fn(_linear(module, "up_proj", expert, block))
    return _linear(module, "down_proj", expert, activated)


def _linear(module: Any, name: str, expert: int, block: torch.Tensor) -> torch.Tensor:
    weight = getattr(module, name)[expert]
    bias = getattr(module, f"{name}_bias")[expert] if module.has_bias else None
    return F.linear(block, weight.T if module.is_transposed else weight, bias)


ExpertsInterface.register(NAME, compute)
