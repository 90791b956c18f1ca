"""Compare draft models by one model's measured costs, without loading any of them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dsdproto._scheduler.drafter import DrafterEstimate
from dsdproto._scheduler.estimates import Duration, HitRate
from dsdproto._scheduler.planner import DraftPlanner, Mode, Option
from reference_nodes.draft_models.candidates import Candidate
from reference_nodes.draft_models.estimates import MAPPING_SLOWDOWN

MIN_TRIALS = 100.0
"""Scored drafts before a model is compared with others."""
TYPICAL_ROWS = 4
"""Token positions that a remote verifier is assumed to compute per round."""


def remote_planner(forward_us: Sequence[int], round_s: float) -> DraftPlanner:
    """Model another node's verifier from the time between its verdicts.

    :param forward_us: its pass times for 1, 2, ... rows, as its leader reported them on connecting; 0 where unknown.
    """
    planner = DraftPlanner()
    for rows, microseconds in enumerate(forward_us, start=1):
        if microseconds:
            planner.forward.observe(rows, microseconds / 1e6)
    planner.forward.expect_new_level(10.0)  # Keep the curve's shape, and take its scale from the next sample.
    planner.forward.observe(TYPICAL_ROWS, round_s)
    return planner


def speedups(
    planner: DraftPlanner, costs: DrafterEstimate, current: str, known: Sequence[Candidate], mode: Mode = Mode.TURNS
) -> dict[str, float]:
    """Return the speedup of the ``current`` model, which has these ``costs``, and estimates for the other candidates.

    Each estimate scales the current model's measurements: its step time by the ratio of weight bytes, and its
    rejection rate by the ratio of expected rejection rates.
    The result is empty until enough has been measured.
    """
    if costs.acceptance.trials < MIN_TRIALS or not costs.step.samples:
        return {}
    found = {current: costs}
    own = next((each for each in known if each.name == current and _work(each)), None)
    for other in known:
        if own is not None and other is not own and _work(other):
            misses = (1.0 - costs.acceptance.estimate()) * (1.0 - other.acceptance) / (1.0 - own.acceptance)
            acceptance = HitRate(max(1.0 - misses, 0.0) * MIN_TRIALS, MIN_TRIALS)
            step = Duration(costs.step.seconds * _work(other) / _work(own), 1)
            found[other.name] = replace(costs, acceptance=acceptance, step=step)
    return {name: planner.speedup(Option(mode, each), planner.rounds()) for name, each in found.items()}


def _work(candidate: Candidate) -> float:
    """Return the relative cost of a draft token: weight bytes read, times a slowdown if its vocabulary differs."""
    return 0.0 if candidate.size is None else candidate.size.read * (1.0 if candidate.same_words else MAPPING_SLOWDOWN)
