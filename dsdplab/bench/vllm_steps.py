"""Measure how long an engine step waits for the plugin, with many simulated requests and a real node and drafter.

The simulated target generates repeating tokens, which the ``ngram`` drafter can predict. Each step takes
:data:`FORWARD` seconds, like a real model of moderate size.
"""

from __future__ import annotations

import hashlib
import random
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

from dsdplab.bench.spread import spread

FORWARD = 0.03
"""Seconds per simulated forward pass."""
STEPS = 120
WARM = 40
"""Warm-up steps, excluded from the result: drafters are still prefilling, and code is being loaded."""
WORK = bytes(1 << 18)
"""Data that a simulated forward pass hashes per iteration."""
PERIOD = 24
"""Tokens after which a simulated stream repeats."""
PROMPT = 2 * PERIOD


class SimulatedRequests:
    """Simulated requests, in the form in which vLLM 0.32 passes them to the plugin."""

    def __init__(self, proposer: Any, requests: int, seed: int, max_context: int) -> None:
        rng = random.Random(seed)
        self.proposer = proposer
        self.names = [f"{seed}-{number}" for number in range(requests)]
        repeats = [rng.choices(range(1000, 9000), k=PERIOD) for _ in self.names]
        self.truth = np.array([(each * (max_context // PERIOD + 1))[:max_context] for each in repeats], np.int32)
        self.ends = np.full(requests, PROMPT)
        """The current length of each request, in tokens."""
        self.drafts: list[list[int]] = [[] for _ in self.names]
        self.accepted = self.steps = 0
        states = {name: _state(row[:PROMPT].tolist()) for name, row in zip(self.names, self.truth)}
        proposer.runner = SimpleNamespace(requests=states, input_batch=SimpleNamespace(req_ids=self.names))

    def step(self) -> float:
        """Run one step of all requests, and return the seconds spent waiting for the plugin."""
        sampled = []
        for row, drafts in enumerate(self.drafts):
            end = int(self.ends[row])
            expected = self.truth[row, end : end + len(drafts) + 1].tolist()
            num_accepted = next(
                (at for at, (one, other) in enumerate(zip(drafts, expected)) if one != other), len(drafts)
            )
            sampled.append(expected[: num_accepted + 1])
            self.accepted += num_accepted
            self.ends[row] += num_accepted + 1
        self.steps += len(sampled)
        begin = time.perf_counter()
        self.drafts = self.proposer.propose(sampled, self.ends, self.truth)
        return time.perf_counter() - begin

    def end(self) -> None:
        """Finish all requests."""
        self.proposer.runner.requests = {}
        self.proposer.propose([], self.ends[:0], self.truth[:0])


def _forward(seconds: float) -> None:
    """Keep this core busy with the GIL released, like a real forward pass.

    Sleeping instead would add the core's wake-up latency to the next step.
    """
    until = time.perf_counter() + seconds
    while time.perf_counter() < until:
        hashlib.sha256(WORK)


def _state(prompt: list[int]) -> SimpleNamespace:
    from vllm import SamplingParams

    params = SamplingParams(temperature=0.0, max_tokens=4000)
    return SimpleNamespace(sampling_params=params, prompt_token_ids=prompt, lora_request=None, mm_features=[])


def bench_steps(
    tokenizer: Path, drafts: int, options: Mapping[str, Any], loads: Sequence[int], seed: int
) -> dict[str, Any]:
    """Return the wait in milliseconds (median and quartiles) and the accepted tokens per step, by request count."""
    from reference_nodes.vllm.custom_class import Proposer

    max_context = PROMPT + (STEPS + WARM) * (drafts + 1) + 1
    model = SimpleNamespace(tokenizer=str(tokenizer), tokenizer_revision=None, max_model_len=max_context)
    config = SimpleNamespace(
        model_config=model,
        speculative_config=SimpleNamespace(num_speculative_tokens=drafts),
        instance_id=f"{random.Random(seed).getrandbits(64):016x}",
        additional_config={"dsdp": {**options, "requests": max(loads)}},
    )
    proposer = Proposer(config)
    found = {}
    for load in loads:
        batch = SimulatedRequests(proposer, load, seed + load, max_context)
        waited = []
        for number in range(WARM + STEPS):
            if number == WARM:
                batch.accepted = batch.steps = 0
            waited.append(1000 * batch.step())
            _forward(FORWARD)
        batch.end()
        accepted = round(batch.accepted / batch.steps, 2)
        found[str(load)] = {**spread(waited[WARM:]), "accepted_per_step": accepted}
    proposer.close()
    return found
