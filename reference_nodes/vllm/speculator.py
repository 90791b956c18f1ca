"""The draft proposer for vLLM 0.35 and later (V2 model runner).

The runner prepares each step while the device still computes the previous one, so nothing here waits for the device.
Draft chains are copied to the device and matched there against the newly sampled tokens, which reach the plugin's
thread asynchronously. The engine can therefore be up to two steps ahead of what the drafters have received.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from vllm.v1.worker.gpu.spec_decode.speculator import BaseSpeculator

from reference_nodes.engine.drafts import HISTORY
from reference_nodes.engine.shared_drafts import BASE, COUNT, MAX_CHAIN_TOKENS, TOKENS
from reference_nodes.vllm.drafting import Drafting, StepOutput, drafting_for
from reference_nodes.vllm.options import options_of
from reference_nodes.vllm.requests import SLOT_SEEDS, engine_of, request_of, seed_of

log = logging.getLogger("vllm.dsdp")


class Speculator(BaseSpeculator):  # type: ignore[misc]
    """The speculator class that :data:`reference_nodes.vllm.method.Method.speculator_class` refers to.

    All ranks of a tensor-parallel engine need the same drafts: rank 0 gets them from the cluster and broadcasts them.
    """

    def __init__(self, vllm_config: Any, device: torch.device, req_states: Any) -> None:
        from vllm.distributed import get_tp_group

        config = vllm_config.speculative_config
        self._device, self._states = device, req_states
        self._max_drafts: int = config.num_speculative_tokens
        self._options = options_of(config.speculator_options, self._max_drafts)
        self._max_context: int = vllm_config.model_config.max_model_len
        self._engine = engine_of(vllm_config)
        self._ranks = get_tp_group()
        self._drafting: Drafting | None = None
        if self._ranks.rank_in_group == 0:
            self._drafting = drafting_for(vllm_config, self._options, self._max_drafts)
        self._behind = torch.arange(-HISTORY, 0, device=device)
        self._window = torch.arange(-HISTORY, self._max_drafts, device=device)

    def init_cudagraph_manager(self, cudagraph_mode: Any) -> None:
        """Do nothing: there is no draft model to capture in a CUDA graph."""

    def capture(self) -> None:
        """Do nothing: there is no draft model to capture in a CUDA graph."""

    def add_request(self, req_index: int, new_req_data: Any) -> None:
        """Start drafting for a new request, or a preempted one whose earlier output is now part of its prompt."""
        params, request = new_req_data.sampling_params, new_req_data.req_id
        if params is None:
            return
        seed = SLOT_SEEDS[req_index] = seed_of(params, request, self._engine)
        if self._drafting is None:
            return
        if new_req_data.lora_request is not None or new_req_data.mm_features or new_req_data.prompt_token_ids is None:
            self._drafting.end((request,))  # drafters support only the base model and token ids
            return
        prompt = new_req_data.prefill_token_ids
        done = len(prompt) - len(new_req_data.prompt_token_ids)
        make = partial(request_of, params, prompt, seed, self._options, self._max_context, done)
        self._drafting.begin(request, make)

    def on_requests_finished(self, finished_req_ids: set[str]) -> None:
        """Stop drafting for finished requests."""
        if self._drafting is not None:
            self._drafting.end(finished_req_ids)

    def update_max_model_len(self, max_model_len: int) -> None:
        """Record the smaller context length that vLLM found to fit in memory."""
        self._max_context = max_model_len

    def shutdown(self) -> None:
        """Stop the node and disconnect from the draft nodes."""
        if self._drafting is not None:
            self._drafting.close()
        super().shutdown()

    def propose(
        self,
        input_batch: Any,
        attn_metadata: Any,
        slot_mappings: Any,
        last_hidden_states: Any,
        aux_hidden_states: Any,
        num_sampled: torch.Tensor,
        num_rejected: torch.Tensor,
        last_sampled: torch.Tensor,
        next_prefill_tokens: torch.Tensor,
        temperature: torch.Tensor,
        seeds: torch.Tensor,
        dp_sync_state: Any = None,
        dummy_run: bool = False,
        **other: Any,
    ) -> torch.Tensor:
        """Return int64 [requests, drafts]. vLLM needs full rows: the last token is the filler, usually rejected."""
        if dummy_run:
            return torch.zeros((input_batch.num_reqs, self._max_drafts), dtype=torch.int64, device=self._device)
        slots = input_batch.idx_mapping[: input_batch.num_reqs].long()
        drafts = last_sampled[slots].view(-1, 1).expand(-1, self._max_drafts).clone()
        if self._drafting is not None:
            try:
                drafts = self._drafts(input_batch, slots, num_sampled, drafts)
            except Exception:
                log.exception("DSDP: internal error in the plugin; decoding continues without drafts")
                self._drafting.close(0)
                self._drafting = None
        return self._ranks.broadcast(drafts, src=0) if self._ranks.world_size > 1 else drafts

    def _drafts(
        self, input_batch: Any, slots: torch.Tensor, num_sampled: torch.Tensor, fillers: torch.Tensor
    ) -> torch.Tensor:
        assert self._drafting is not None
        requests = input_batch.req_ids[: input_batch.num_reqs]
        if not self._drafting.followed.intersection(requests):
            return fillers
        ends = self._states.total_len.gpu[slots].long()
        history = self._states.all_token_ids.gpu[slots[:, None], (ends[:, None] + self._behind).clamp(min=0)].long()
        step = torch.cat(
            (num_sampled[: len(slots), None].long(), ends[:, None], history[:, -self._max_drafts - 1 :]), 1
        )
        get_output = partial(_step_output, list(requests), *self._copy_to_host(step))
        rows = self._drafting.chains(requests)
        if rows is not None:
            chains = torch.from_numpy(rows)
            if self._device.type != "cpu":
                chains = chains.pin_memory()
            chains = chains.to(self._device, non_blocking=True).long()
            fillers = drafts_on_device(chains, ends, history, fillers, self._window)
        self._drafting.say(get_output)  # last, so that the background thread does not wake up in the middle of this
        return fillers

    def _copy_to_host(self, values: torch.Tensor) -> tuple[torch.Tensor, Any]:
        """Start a copy to the host. Return it, and the event to wait for before reading it (None on the CPU)."""
        if values.device.type == "cpu":
            return values, None
        copy = torch.empty_like(values, device="cpu", pin_memory=True).copy_(values, non_blocking=True)
        event = torch.Event(device=values.device)
        event.record()
        return copy, event


def _step_output(requests: Sequence[str], step: torch.Tensor, ready: Any) -> StepOutput:
    """Build a result for :meth:`Drafting.say`. Each row of ``step``: new token count, length, the last tokens."""
    if ready is not None:
        ready.synchronize()
    rows = step.tolist()
    return requests, [row[1] for row in rows], [row[len(row) - row[0] :] for row in rows]


def drafts_on_device(
    chains: torch.Tensor, ends: torch.Tensor, history: torch.Tensor, fillers: torch.Tensor, window: torch.Tensor
) -> torch.Tensor:
    """Like :func:`reference_nodes.engine.shared_drafts.drafts_in`, but on the device. All tensors are int64.

    :param chains: each request's draft chain: the position of its first token (BASE), its COUNT and its TOKENS.
    :param ends: the current length of each sequence.
    :param history: the last HISTORY tokens of each sequence. A chain is used only if it agrees with them.
    :param window: the offsets from -HISTORY to the number of drafts. Missing drafts are taken from ``fillers``.
    """
    sampled = (ends - chains[:, BASE])[:, None]
    reaches = (sampled >= 0) & (sampled <= HISTORY)
    found = chains.gather(1, (TOKENS + sampled + window).clamp(0, TOKENS + MAX_CHAIN_TOKENS - 1))
    agree = (found[:, :HISTORY] == history) | (window[:HISTORY] < -sampled)
    available = window[HISTORY:] < chains[:, COUNT, None] - sampled
    return torch.where(reaches & agree.all(1, keepdim=True) & available, found[:, HISTORY:], fillers)
