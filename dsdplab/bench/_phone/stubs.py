"""Stub models for replays. They return the real models' outputs and advance a clock by their measured times."""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from dsdplab.bench._phone.recording import Recording
from dsdplab.bench._phone.steps import Times
from dsdplab.profile.table import Table
from dsdplab.simulator.plan.live import LiveModels
from dsdplab.simulator.plan.scenario import Live
from dsdpmodels.base import (
    BackendError,
    Candidates,
    Counters,
    ExpandRequest,
    NumericProfile,
    Rows,
    TargetBackend,
    TreeRequest,
    path_to,
)
from dsdproto.registry import Role
from reference_nodes.runtime.executors import DraftExecutor, VerifyExecutor
from reference_nodes.runtime.offers import LoadedDraft, LoadedTarget

Tokens = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Engine:
    """A draft model on one engine."""

    candidates: Callable[[Tokens], Candidates]
    """Returns the candidates for the token after a sequence."""
    times: Times


class StubModels(LiveModels):
    """The stub models for one simulated cluster.

    :param engines: draft engines, keyed by the model name of the scenario's devices.
    """

    def __init__(self, recording: Recording, engines: Mapping[str, Engine]) -> None:
        clock = _Clock()
        super().__init__(lambda: clock.now)
        target = _Target(recording, clock)
        self._target = LoadedTarget(recording.files, target, VerifyExecutor(target), recording.offer)
        self._engines, self._sim_clock = engines, clock

    def target(self, device: Live, where: str) -> LoadedTarget:
        return self._target

    def draft(self, device: Live, target: Live, where: str) -> LoadedDraft:
        offer = replace(self._target.offer, role=int(Role.DRAFTER), name=device.model, profile=None, profile_text=None)
        draft = _Draft(device.model, self._engines[device.model], self._target.backend, self._sim_clock)
        return LoadedDraft(self._target.files, draft, DraftExecutor(draft), offer)


@dataclass(slots=True)
class _Clock:
    now: float = 0.0


class _Cache:
    """Tracks which positions a KV cache would hold. A position is identified by the prefix that ends there."""

    def __init__(self) -> None:
        self._prefixes: dict[Hashable, set[Tokens]] = {}

    def cached(self, key: Hashable, prefix: Sequence[int]) -> int:
        prefixes = self._prefixes.get(key, ())
        return next((length for length in range(len(prefix), 0, -1) if tuple(prefix[:length]) in prefixes), 0)

    def compute(self, key: Hashable, text: Tokens) -> int:
        """Mark a sequence as cached and return the number of new positions."""
        num_cached = self.cached(key, text)
        self._prefixes.setdefault(key, set()).update(text[:length] for length in range(num_cached + 1, len(text) + 1))
        return len(text) - num_cached

    def release(self, key: Hashable) -> None:
        self._prefixes.pop(key, None)


class _Target(_Cache):
    """A `TargetBackend` for greedy sessions that follow the recorded responses."""

    def __init__(self, recording: Recording, clock: _Clock) -> None:
        super().__init__()
        offer = recording.offer
        self.name, self.vocab_size, self.max_context = offer.name, offer.vocabulary_size, offer.max_context
        self.max_rows, self.counters, self.profile = offer.max_context, Counters(), NumericProfile("", "", "recorded")
        # The random numbers add noise to the forward pass times.
        self._latency_table, self._sim_clock, self._random = Table(recording.forwards), clock, random.Random(1).random
        self._next_token = {
            (*contract.prompt, *answer[:length]): token
            for contract, answer in zip(recording.contracts, recording.answers)
            for length, token in enumerate(answer)
        }

    def prefill(self, key: Hashable, prefix: Sequence[int], budget: int) -> int:
        text = tuple(prefix[: self.cached(key, prefix) + budget])
        self._sim_clock.now += self._latency_table.seconds(0, 0, len(text), self.compute(key, text), self._random)
        return len(text)

    def score(self, requests: Sequence[TreeRequest]) -> list[Rows]:
        (request,) = requests  # Prompts run one at a time.
        texts = [tuple(request.prefix)]
        for parent, token in zip(request.parents, request.tokens):
            texts.append((*texts[parent], token))
        # Uncached prefix positions, except the last, are computed in the same pass but need no logits.
        num_uncached = max(self.compute(request.key, texts[0]) - 1, 0)
        for text in texts[1:]:
            self.compute(request.key, text)
        self._sim_clock.now += self._latency_table.seconds(
            num_uncached + len(texts), 1, len(texts[0]), 0, self._random, num_uncached
        )
        return [_Rows([self._next_token.get(text) for text in texts], self.vocab_size)]


@dataclass(frozen=True, slots=True)
class _Rows:
    next_tokens: Sequence[int | None]
    size: int

    def __len__(self) -> int:
        return len(self.next_tokens)

    def row(self, node: int) -> np.ndarray:
        if (token := self.next_tokens[node]) is None:
            raise BackendError("the session has diverged from the target's recorded output")
        row = np.zeros(self.size, np.float32)
        row[token] = 1.0
        return row


class _Draft(_Cache):
    """A `DraftBackend`. A forward pass costs one draft token, plus one prompt token for each additional row."""

    def __init__(self, name: str, engine: Engine, target: TargetBackend, clock: _Clock) -> None:
        super().__init__()
        self.name, self.vocab_size, self.max_context = name, target.vocab_size, target.max_context
        self.counters = Counters()
        self._engine, self._sim_clock, self._draw = engine, clock, random.Random(1).choice

    def expand(self, requests: Sequence[ExpandRequest]) -> list[list[Candidates]]:
        (request,) = requests
        engine, texts = self._engine, [(*request.prefix, *path_to(request, node)) for node in request.nodes]
        rows = sum(max(self.compute(request.key, text), 1) for text in texts)
        self._sim_clock.now += self._draw(engine.times.draft_token) + (rows - 1) * self._draw(engine.times.prompt_token)
        return [[engine.candidates(text) for text in texts]]
