"""Run the target once and record its responses and forward pass times, for use in many replays."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from dsdplab.bench.alone import decode_side_by_side as decode_batch
from dsdplab.profile.document import Profile
from dsdplab.profile.grid import Grid
from dsdplab.profile.measure import Report, Sampler, measure
from dsdplab.profile.steps import VerifyStepper
from dsdpmodels.files.models_store import ModelFiles
from dsdproto.wire.messages import Contract, ModelOffer
from reference_nodes.runtime.offers import LoadedTarget

PROFILED_SHAPES = Grid(rows=(1, 2, 3, 4, 6, 8, 16), sessions=(1,), contexts=(64,), positions=(32,), repeat=5)
"""Batch shapes to time. There are few, because a large target needs half a second for the smallest on a slow CPU."""


@dataclass(frozen=True, slots=True)
class Recording:
    """Everything that a replay needs to know about a target."""

    files: ModelFiles
    offer: ModelOffer
    contracts: Sequence[Contract]
    answers: Sequence[tuple[int, ...]]
    forwards: Profile
    """Forward pass times, as single-thread CPU time."""


def record(target: LoadedTarget, contracts: Sequence[Contract], progress: Report) -> Recording:
    """Decode greedy contracts without drafts, and time forward passes. Raises BackendError."""
    answers = decode_batch(target.backend, contracts, progress)
    text = [token for contract, answer in zip(contracts, answers) for token in (*contract.prompt, *answer)]
    stepper = VerifyStepper(target.executor, target.offer.name, text, contracts[0].sampling, clock=time.thread_time)
    sampler = Sampler(stepper, PROFILED_SHAPES)
    measure(sampler, progress)
    return Recording(target.files, target.offer, contracts, answers, sampler.profile({}))
