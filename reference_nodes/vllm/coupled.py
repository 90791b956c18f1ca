"""Coupled sampling as a logits processor for vLLM >= 0.35, so the output for a seed does not depend on the drafts.

DSDP's sampler is deterministic, and drafters share its random numbers. In each row of logits, this
processor masks all tokens but the one that it samples. vLLM's sampler must then pick that token, and accepts
exactly the drafts that match it. This module is loaded in every vLLM process, so torch is imported only when a
processor is created.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from vllm.v1.worker.gpu.sample.logits_processor import LogitsProcessor

from reference_nodes.vllm.options import max_drafters_of

if TYPE_CHECKING:
    import torch

    from reference_nodes.vllm.sampling import BatchSampler


class CoupledRule(LogitsProcessor):  # type: ignore[misc]
    """The logits processor. It skips greedy requests, and sees the effect of vLLM's processors, such as penalties."""

    def __init__(self, vllm_config: Any, req_states: Any) -> None:
        import torch

        from reference_nodes.vllm.sampling import BatchSampler

        self._sampler: BatchSampler = BatchSampler(req_states.vocab_size, req_states.device)
        self._host_params = torch.zeros((req_states.max_num_reqs, 5), dtype=torch.int64)
        self._device_params = self._host_params.to(req_states.device)
        """Per request slot: temperature, top-k, top-p, seed and min-p. The device's copy of ``_host_params``."""
        self._coupled = np.zeros(req_states.max_num_reqs, bool)
        """Per request slot: whether this processor samples for it."""
        self._has_top_k_or_p = np.zeros(req_states.max_num_reqs, bool)
        """Per request slot: whether it uses top-k or top-p."""

    @classmethod
    def validate_params(cls, sampling_params: Any) -> None:
        """Raise ValueError if a request's DSDP arguments are invalid."""
        max_drafters_of(sampling_params.extra_args, 0)

    def add_request(self, req_idx: int, sampling_params: Any) -> bool:
        """Record a request's sampling parameters, and return whether this processor changes its logits."""
        from reference_nodes.vllm.requests import rule_of, seed_at, uses_coupled_sampling

        self._coupled[req_idx] = coupled = uses_coupled_sampling(sampling_params)
        params = (0, 0, 0, 0, 0)
        if coupled:
            rule = rule_of(sampling_params)
            self._has_top_k_or_p[req_idx] = rule.top_k > 0 or rule.top_p < 1
            seed = seed_at(req_idx, sampling_params)
            params = (rule.temperature_q16, rule.top_k, rule.top_p_q16, seed - (seed >> 63 << 64), rule.min_p_q16)
        self._host_params[req_idx] = self._host_params.new_tensor(params)
        return coupled

    def apply_staged_writes(self) -> None:
        """Copy the parameters to the device. Called before the forward pass of a step with new requests."""
        self._device_params.copy_(self._host_params)

    def apply(self, logits: torch.Tensor, ctx: Any) -> torch.Tensor:
        """``logits``: float32 [R, V], changed in place. A row at input position p chooses the token at p + 1."""
        if not self._coupled[ctx.idx_mapping_np].any():
            return logits
        params = self._device_params[ctx.expanded_idx_mapping.long()]
        has_top_k_or_p = bool(self._has_top_k_or_p[ctx.idx_mapping_np].any())
        tokens = self._sampler.choose(logits, params, ctx.pos.long() + 1, has_top_k_or_p)[:, None]
        coupled = params[:, :1] > 0
        chosen = logits.gather(1, tokens)
        return logits.masked_fill_(coupled, float("-inf")).scatter_(1, tokens, chosen)
