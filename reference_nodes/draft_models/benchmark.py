"""Measure a draft model's speed and acceptance rate by replaying a response of the cluster's target."""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from dsdpmodels.compute import Compute
from dsdproto.wire.messages import Contract
from reference_nodes.draft_models.gains import DraftCost
from reference_nodes.runtime.executors import choices_at
from reference_nodes.runtime.offers import Say, load_drafter

TIME_BUDGET_S = 1.5
"""Time budget in seconds for one draft model, excluding loading."""
MIN_TOKENS = 8
"""Minimum number of tokens to test, even if that exceeds the time budget."""


@dataclass(frozen=True, slots=True)
class SampleResponse:
    """A request to the target and the tokens of its response."""

    contract: Contract
    tokens: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Tried:
    """The result of benchmarking one draft model on a response."""

    name: str
    seconds: float
    """seconds per draft token"""
    hits: tuple[bool, ...]
    """for each tested token, starting at the second: whether it was the draft model's first choice"""

    @property
    def cost(self) -> DraftCost:
        return DraftCost(acceptance_rate(self.hits), self.seconds)


def acceptance_rate(hits: Sequence[bool]) -> float:
    """Return the acceptance rate, smoothed by Laplace's rule so that a short run of hits does not yield 100%."""
    return (sum(hits) + 1) / (len(hits) + 2)


def together(tried: Iterable[Tried]) -> tuple[bool, ...]:
    """Return, for each position that all models were tested on, whether any of them had a hit."""
    return tuple(any(hits) for hits in zip(*(each.hits for each in tried)))


def try_draft(name: str, target: str, said: SampleResponse, compute: Compute, say: Say = lambda text: None) -> Tried:
    """Benchmark a draft model on a sample response. Blocks for a few seconds. Needs only the target's tokenizer.

    Raises ModelError or BackendError.
    """
    drafter = load_drafter(name, target, say, compute).executor
    prompt = tuple(said.contract.prompt)
    choices_at(drafter, prompt, said.contract, 1)  # prefill, which is not timed
    hits: list[bool] = []
    begin = time.perf_counter()
    for number in range(1, len(said.tokens)):
        found = choices_at(drafter, (*prompt, *said.tokens[:number]), said.contract, 1)
        hits.append(bool(found) and found[0].token == said.tokens[number])
        if len(hits) >= MIN_TOKENS and time.perf_counter() - begin > TIME_BUDGET_S:
            break
    return Tried(name, (time.perf_counter() - begin) / max(len(hits), 1), tuple(hits))
