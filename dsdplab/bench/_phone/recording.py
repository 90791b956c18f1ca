"""The target once, for many replays: what it says, and what its forwards take."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from dsdplab.bench.alone import decode_side_by_side
from dsdplab.profile.document import Profile
from dsdplab.profile.grid import Grid
from dsdplab.profile.measure import Report, Sampler, measure
from dsdplab.profile.steps import VerifyStepper
from dsdpmodels.files.models_store import ModelFiles
from dsdproto.wire.messages import Contract, ModelOffer
from reference_nodes.runtime.offers import LoadedTarget

GRID = Grid(rows=(1, 2, 3, 4, 6, 8, 16), sessions=(1,), contexts=(64,), positions=(32,), repeat=5)
"""Few cells: on a slow processor a large target needs half a second for the smallest."""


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
    answers = decode_side_by_side(target.backend, contracts, progress)
    text = [token for contract, answer in zip(contracts, answers) for token in (*contract.prompt, *answer)]
    stepper = VerifyStepper(target.executor, target.offer.name, text, contracts[0].sampling, clock=time.thread_time)
    sampler = Sampler(stepper, GRID)
    measure(sampler, progress)
    return Recording(target.files, target.offer, contracts, answers, sampler.profile({}))
