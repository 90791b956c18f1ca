"""The draft proposer for vLLM 0.32 and 0.33 (V1 model runner), loaded through the ``custom_class`` method.

::

    speculative_config = {"method": "custom_class", "model": "reference_nodes.vllm.custom_class.Proposer",
                          "num_speculative_tokens": 6}
    worker_cls = "reference_nodes.vllm.custom_class.Worker"
    additional_config = {"dsdp": {...}}                        # what later releases call speculator_options
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch
from vllm.platforms import current_platform
from vllm.v1.outputs import SamplerOutput

from dsdproto.sampling import CoupledSampler, SamplingParameters
from reference_nodes.vllm.drafting import Drafting, drafting_for
from reference_nodes.vllm.matching import compile_match, match
from reference_nodes.vllm.options import options_of
from reference_nodes.vllm.requests import engine_of, request_of, rule_of, seed_of, uses_coupled_sampling

if current_platform.is_cpu():
    from vllm.v1.worker.cpu_worker import CPUWorker as Base
else:
    from vllm.v1.worker.gpu_worker import Worker as Base

log = logging.getLogger("vllm.dsdp")

MORE = (
    *("presence_penalty", "frequency_penalty", "min_tokens", "logit_bias", "allowed_token_ids"),
    *("structured_outputs", "logprobs", "bad_words"),
)
"""SamplingParams fields that the replacement sampler lacks. vLLM samples the requests that set one."""


class Worker(Base):  # type: ignore[misc]
    """The platform's worker, extended to give the proposer its model runner, the only source of request ids."""

    def init_device(self) -> None:
        """Create the model runner. With the ``coupled`` option, share random numbers with the drafters."""
        super().init_device()
        runner = self.model_runner
        proposer = getattr(runner, "drafter", None)
        if isinstance(proposer, Proposer):
            proposer.runner = runner
        if (self.vllm_config.additional_config or {}).get("dsdp", {}).get("coupled"):
            if self.vllm_config.scheduler_config.async_scheduling:
                raise ValueError("the DSDP option `coupled` needs synchronous scheduling: add --no-async-scheduling")
            runner._sample = partial(sample, runner, runner._sample)


class Proposer:
    """The draft proposer. vLLM calls these methods by name."""

    def __init__(self, vllm_config: Any) -> None:
        self.runner: Any = None
        """The model runner, set by :class:`Worker`."""
        max_drafts = vllm_config.speculative_config.num_speculative_tokens
        self._options = options_of((vllm_config.additional_config or {}).get("dsdp"), max_drafts)
        self._max_drafts: int = max_drafts
        self._max_context: int = vllm_config.model_config.max_model_len
        self._engine = engine_of(vllm_config)
        self._drafting: Drafting | None = drafting_for(vllm_config, self._options, max_drafts)
        self._known: set[str] = set()
        self._batch: list[str] = []
        self._rows = np.zeros(0, np.int64)
        """Indices of the batch rows that get drafts."""

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        """Compile the matching kernel now, before requests arrive. There is no draft model to load."""
        compile_match()

    def propose(
        self,
        sampled_token_ids: list[list[int]],
        num_tokens_no_spec: np.ndarray,
        token_ids_cpu: np.ndarray,
        slot_mappings: Any = None,
    ) -> list[list[int]]:
        """Return up to ``num_speculative_tokens`` drafts for each row of the batch."""
        if self._drafting is not None:
            try:
                return self._propose(sampled_token_ids, num_tokens_no_spec, token_ids_cpu)
            except Exception:
                log.exception("DSDP: internal error in the plugin; decoding continues without drafts")
                self._drafting.close(0)
                self._drafting = None
        return [[] for _ in sampled_token_ids]

    def close(self) -> None:
        """Disconnect from the draft nodes. vLLM does not call this: the node exits with the worker."""
        if self._drafting is not None:
            self._drafting.close()

    def _propose(self, sampled: list[list[int]], ends: np.ndarray, tokens: np.ndarray) -> list[list[int]]:
        assert self._drafting is not None
        requests, batch = self.runner.requests, self.runner.input_batch.req_ids[: len(sampled)]
        if batch != self._batch or len(requests) != len(self._known):  # rare, and slow
            self._sync_requests(requests)
            followed = self._drafting.followed
            self._batch, self._rows = batch, np.array([at for at, name in enumerate(batch) if name in followed], int)
        rows = self._rows if all(sampled) else np.array([row for row in self._rows if sampled[row]], int)
        out: list[list[int]] = [[] for _ in sampled]
        if not len(rows):
            return out
        if len(rows) < len(batch):
            batch, sampled = [batch[row] for row in rows], [sampled[row] for row in rows]
        lengths = ends[rows].astype(np.int64)
        published = self._drafting.published(batch)
        if published is not None:
            found = np.empty((len(rows), 2 + self._max_drafts), np.int64)
            for row, count, *drafts in found[: match(*published, lengths, rows, tokens, found)].tolist():
                out[row] = drafts[:count]
        # Send the sampled tokens to the drafters.
        self._drafting.say(lambda: (batch, lengths.tolist(), sampled))  # last, since it wakes the background thread
        return out

    def _sync_requests(self, requests: dict[str, Any]) -> None:
        """Start drafting for new requests, and stop for finished ones."""
        assert self._drafting is not None
        if self._known == requests.keys():
            return
        self._drafting.end(self._known - requests.keys())
        for name in requests.keys() - self._known:
            request = requests[name]
            if request.sampling_params is None or request.lora_request is not None or request.mm_features:
                continue
            if request.prompt_token_ids is None:
                continue
            seed = seed_of(request.sampling_params, name, self._engine)
            prompt = request.prompt_token_ids
            make = partial(request_of, request.sampling_params, prompt, seed, self._options, self._max_context)
            self._drafting.begin(name, make)
        self._known = set(requests)


def sample(runner: Any, original: Any, logits: torch.Tensor, spec_decode_metadata: Any) -> SamplerOutput:
    """Replace the runner's ``_sample``: sample eligible requests here (S-SAMP-12), and leave the others to vLLM.

    They use DSDP's deterministic sampler, which shares its random numbers with the drafters.
    This is needed because vLLM 0.32 rejects custom logits processors together with speculative decoding.
    """
    batch = runner.input_batch
    coupled_rows = [
        row for row, name in enumerate(batch.req_ids) if _is_purely_coupled(runner.requests[name].sampling_params)
    ]
    if not coupled_rows:
        return original(logits, spec_decode_metadata)
    rows = logits.float().cpu().numpy()
    counts = [0] * batch.num_reqs if spec_decode_metadata is None else spec_decode_metadata.num_draft_tokens
    drafts = [] if spec_decode_metadata is None else spec_decode_metadata.draft_token_ids.tolist()
    firsts = np.cumsum([0, *counts])
    if len(coupled_rows) == batch.num_reqs:
        tokens = torch.empty((len(coupled_rows), max(counts) + 1), dtype=torch.int32, device=logits.device)
        output = SamplerOutput(sampled_token_ids=tokens, logprobs_tensors=None)
    else:
        rows = rows.copy()  # vLLM changes them in place
        output = original(logits, spec_decode_metadata)
        tokens = output.sampled_token_ids
    for row in coupled_rows:
        count, first = counts[row], int(firsts[row])
        name = batch.req_ids[row]
        params = runner.requests[name].sampling_params
        seed = seed_of(params, name, engine_of(runner.vllm_config))
        chosen = _verify_drafts(
            _sampler(rule_of(params), seed),
            rows[first + row : first + row + count + 1],
            int(batch.num_tokens_no_spec[row]),
            drafts[first : first + count],
        )
        tokens[row] = -1
        tokens[row, : len(chosen)] = torch.tensor(chosen, dtype=tokens.dtype)
    return output


def _verify_drafts(sampler: CoupledSampler, rows: np.ndarray, position: int, drafts: Sequence[int]) -> list[int]:
    """Sample along a chain of drafts, up to and including the first token that differs from its draft."""
    sampled: list[int] = []
    for row, draft in zip(rows, [*drafts, None]):
        sampled.append(sampler.choose(row, position + len(sampled)).token)
        if sampled[-1] != draft:
            break
    return sampled


def _is_purely_coupled(params: Any) -> bool:
    has_extras = params.repetition_penalty != 1 or any(getattr(params, name) for name in MORE)
    return uses_coupled_sampling(params) and not has_extras


@lru_cache(4096)
def _sampler(rule: SamplingParameters, seed: int) -> CoupledSampler:
    return CoupledSampler(rule, seed)
