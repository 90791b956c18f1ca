"""Compute a cluster's speedup from a draft model's measured or estimated costs. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dsdproto._scheduler.speedup import plan_concurrent, plan_sequential

MAX_DRAFTS = 8
"""Default maximum number of draft tokens that a leader requests at once."""

ALTERNATIVES = 1.5
"""Slowdown factor per draft token when the drafter also explores second choices, as it does in a real session."""

HEAD_ACCEPTANCE, HEAD_STEP = 0.75, 0.04
"""A draft head's acceptance rate, and its time per token in target passes. Assumed: no trained head was measured."""


@dataclass(frozen=True, slots=True)
class DraftCost:
    """Acceptance rate and speed of one draft model on this machine, measured on a response of the target."""

    acceptance: float
    """fraction of the target's tokens that were the draft model's first choice"""
    seconds: float
    """seconds per draft token"""


def speedup(cost: DraftCost, target: float, row: float | Sequence[float], *, shared: bool = False) -> float:
    """Return the speedup over the target alone, at least 1, by the cost model that leaders use.

    :param target: seconds for the target's forward pass with one row.
    :param row: the cost of each extra row as a fraction of the first, or the relative times of passes with 0, 1, 2, ...
        extra rows.
    :param shared: the two models take turns on the same cores.
    """
    counts = range(MAX_DRAFTS + 1)
    rounds = [1 + count * row if isinstance(row, int | float) else row[min(count, len(row) - 1)] for count in counts]
    step = ALTERNATIVES * cost.seconds / target
    if shared:
        return plan_sequential(rounds, [cost.acceptance] * MAX_DRAFTS, step).speedup
    return plan_concurrent(rounds, cost.acceptance, step).speedup


def head_speedup(row: float | Sequence[float]) -> float:
    """Estimate the speedup from a target's draft head, which a draft model has to beat. ``row``: as above."""
    return speedup(DraftCost(HEAD_ACCEPTANCE, HEAD_STEP / ALTERNATIVES), 1.0, row, shared=True)
