"""The target once, for many replays: what it says, and what its forwards take."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from dsdplab.profile.document import Profile
from dsdplab.profile.grid import Grid
from dsdplab.profile.measure import Report, Sampler, measure
from dsdplab.profile.steps import VerifyStepper
from dsdpmodels.base import TargetBackend, TreeRequest
from dsdpmodels.files.models_store import ModelFiles
from dsdproto.sampling import CoupledSampler, SamplingParameters
from dsdproto.wire.messages import Contract, ModelOffer
from reference_nodes.runtime.offers import LoadedTarget

GRID = Grid(rows=(1, 2, 3, 4, 6, 8, 16), sessions=(1,), contexts=(64,), positions=(32,), repeat=5)
"""Few cells: on a slow processor a large target needs half a second for the smallest."""
TOGETHER = 12
"""Answers that share a forward while they are recorded."""


@dataclass(frozen=True, slots=True)
class Recording:
    """A target as far as replays need it."""

    files: ModelFiles
    offer: ModelOffer
    contracts: Sequence[Contract]
    answers: Sequence[tuple[int, ...]]
    forwards: Profile
    """processor time of one thread"""


def record(target: LoadedTarget, contracts: Sequence[Contract], progress: Report) -> Recording:
    """Answer greedy contracts without drafts, and time forwards. Raises BackendError."""
    answers: list[tuple[int, ...]] = []
    for first in range(0, len(contracts), TOGETHER):
        answers += _answers(target.backend, contracts[first : first + TOGETHER], progress)
    text = [token for contract, answer in zip(contracts, answers) for token in (*contract.prompt, *answer)]
    stepper = VerifyStepper(target.executor, target.offer.name, text, contracts[0].sampling, clock=time.thread_time)
    sampler = Sampler(stepper, GRID)
    measure(sampler, progress)
    return Recording(target.files, target.offer, contracts, answers, sampler.profile({}))


def _answers(backend: TargetBackend, contracts: Sequence[Contract], progress: Report) -> list[tuple[int, ...]]:
    """All side by side: a forward of twelve rows takes little more than one of a single row."""
    sampler, most = CoupledSampler(SamplingParameters(), 0), contracts[0].max_tokens
    texts = [list(contract.prompt) for contract in contracts]
    going = list(range(len(contracts)))
    for done in range(most):
        progress("the target's answers", done, most)
        for number, rows in zip(going, backend.score([TreeRequest(number, tuple(texts[number])) for number in going])):
            texts[number].append(sampler.choose(rows.row(0), len(texts[number])).token)
        going = [number for number in going if texts[number][-1] not in contracts[number].stop_tokens]
        if not going:
            break
    for number in range(len(contracts)):
        backend.release(number)
    return [tuple(text[len(contract.prompt) :]) for text, contract in zip(texts, contracts)]
