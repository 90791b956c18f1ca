"""Convert vLLM requests and sampling parameters to their DSDP equivalents.

DSDP's sampler is deterministic. Drafters receive each request with its seed, so that they draw the same random numbers
as the target.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import secrets
from collections.abc import Sequence
from typing import Any

from dsdproto.registry import MAX_BIASED, GrammarKind
from dsdproto.sampling import SamplingParameters
from dsdproto.sampling.parameters import TOP_K_MAX
from reference_nodes.engine import Request
from reference_nodes.vllm.options import Options, max_drafters_of

log = logging.getLogger("vllm.dsdp")

MAX_STOP_TOKENS = 64
"""Maximum stop tokens sent to drafters. If a request ends at an omitted one, the engine closes its session anyway."""


SLOT_SEEDS: dict[int, int] = {}
"""Generated seeds of unseeded requests, by vLLM runner slot. Drafters and the sampler must use the same seed."""


def uses_coupled_sampling(params: Any) -> bool:
    """Return whether these SamplingParams need random numbers shared with drafters. Greedy requests do not."""
    return bool(params.temperature > 0)


def rule_of(params: Any) -> SamplingParameters:
    """Convert SamplingParams for DSDP's sampler. Never raises for values vLLM accepts: that would kill the engine."""
    top_k = min(max(params.top_k, 0), TOP_K_MAX)
    return SamplingParameters.from_floats(params.temperature, top_k, params.top_p, params.min_p or 0.0)


def engine_of(config: Any) -> str:
    """Return an id for deriving seeds, unique to this engine and equal in all its processes. Takes a VllmConfig.

    Processes started manually, on each machine or by torchrun, each build their own configuration and instance id.
    """
    parallel: Any = getattr(config, "parallel_config", None)
    if getattr(parallel, "nnodes", 1) > 1:
        return f"{parallel.master_addr}:{parallel.master_port}"
    if getattr(parallel, "distributed_executor_backend", None) == "external_launcher":
        return ":".join(os.environ.get(name, "") for name in ("MASTER_ADDR", "MASTER_PORT"))
    return str(config.instance_id)


def seed_of(params: Any, request: str, engine: str) -> int:
    """Return the user's seed, or one derived from the request id that is stable across ranks and preemption (u64)."""
    if params.seed is not None:
        return int(params.seed) & (2**64 - 1)
    return int.from_bytes(hashlib.sha256(f"{engine} {request}".encode()).digest()[:8], "big")


def seed_at(slot: int, params: Any) -> int:
    """Like :func:`seed_of`, for the sampler, which knows only the request's slot and not its id."""
    if params.seed is not None:
        return int(params.seed) & (2**64 - 1)
    return SLOT_SEEDS[slot] if slot in SLOT_SEEDS else secrets.randbits(64)


def request_of(
    params: Any, prompt: Sequence[int], seed: int, options: Options, max_context: int, done: int = 0
) -> Request | None:
    """Return the request as drafters see it, or None if it gets no drafts.

    :param params: vLLM's SamplingParams. Features that the protocol cannot express (stop strings, some grammars) lower
        the acceptance rate but never change the output.
    :param done: number of tokens at the end of ``prompt`` that the engine generated before a preemption.
    """
    try:
        drafters = max_drafters_of(params.extra_args, options.max_drafters)
    except ValueError as error:
        log.warning("DSDP: %s. The request runs without drafts", error)
        return None
    remaining = max_context - len(prompt)
    if not drafters or not prompt or remaining < 1:
        return None
    stops = params.stop_token_ids or () if params.ignore_eos else params.all_stop_token_ids
    return Request(
        prompt=list(prompt),
        max_tokens=remaining if params.max_tokens is None else max(1, min(params.max_tokens - done, remaining)),
        stop_tokens=sorted(stops)[:MAX_STOP_TOKENS],
        temperature=params.temperature,
        top_k=min(max(params.top_k, 0), TOP_K_MAX),
        top_p=params.top_p,
        seed=seed,
        coupled=options.coupled and uses_coupled_sampling(params),
        max_drafters=drafters,
        weighs=logit_adjustments(params),
        grammar=grammar_of(params.structured_outputs) if stops else None,
    )


def logit_adjustments(params: Any) -> dict[str, Any]:
    """Return the logit bias and penalties of these SamplingParams, clamped to what the protocol can express."""
    clamped = {
        "frequency": min(max(params.frequency_penalty or 0.0, -2.0), 2.0),
        "presence": min(max(params.presence_penalty or 0.0, -2.0), 2.0),
        "repetition": min(max(params.repetition_penalty, 0.25), 4.0),
        "min_p": params.min_p or 0.0,
    }
    bias = {int(token): min(max(value, -100.0), 100.0) for token, value in (params.logit_bias or {}).items()}
    neutral = {"repetition": 1.0}
    found: dict[str, Any] = {name: value for name, value in clamped.items() if value != neutral.get(name, 0.0)}
    return found | ({"bias": bias} if 0 < len(bias) <= MAX_BIASED else {})


def grammar_of(asked: Any) -> tuple[int, str] | None:
    """Convert vLLM's StructuredOutputsParams to (grammar kind, text). None if absent or unsupported by drafters."""
    if asked is None:
        return None
    if asked.json is not None or asked.json_object:
        schema = json.loads(asked.json) if isinstance(asked.json, str) else asked.json or {"type": "object"}
        if not isinstance(schema, dict):
            return None
        # vLLM leaves whitespace to the model. A constraint that is ignored here only wastes drafts.
        guidance = {"whitespace_flexible": not asked.disable_any_whitespace, "lenient": True, "coerce_one_of": True}
        return int(GrammarKind.JSON_SCHEMA), json.dumps({**schema, "x-guidance": guidance})
    if asked.regex:
        return int(GrammarKind.REGEX), asked.regex
    if asked.choice:
        return int(GrammarKind.LARK), f"start: {' | '.join(map(json.dumps, asked.choice))}\n"
    return None
