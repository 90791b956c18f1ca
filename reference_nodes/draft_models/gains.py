"""How much faster a cluster gets with a draft model, from what was measured or is known of it. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from dsdproto.policy._speedup import plan_concurrent, plan_sequential

MOST_DRAFTS = 8
"""Draft tokens that a leader asks for at once, unless it is told otherwise."""

ALTERNATIVES = 1.5
"""How much longer a draft token takes where a drafter looks at second choices too, as it does for a session."""


@dataclass(frozen=True, slots=True)
class DraftCost:
    """One draft model on this machine, along a text of the cluster's target."""

    acceptance: float
    """share of the target's tokens that it would have proposed first"""
    seconds: float
    """of a draft token"""


def speedup(cost: DraftCost, target: float, row: float | Sequence[float], *, shared: bool = False) -> float:
    """Return the speedup over the target alone, at least 1, by the cost model that leaders use.

    :param target: seconds of a forward of one row.
    :param row: what each further row adds, as a share of the first; or what forwards take with none, one and more
        further rows, in forwards of one row.
    :param shared: both use the same cores, and take turns.
    """
    counts = range(MOST_DRAFTS + 1)
    rounds = [1 + count * row if isinstance(row, int | float) else row[min(count, len(row) - 1)] for count in counts]
    step = ALTERNATIVES * cost.seconds / target
    if shared:
        return plan_sequential(rounds, [cost.acceptance] * MOST_DRAFTS, step).speedup
    return plan_concurrent(rounds, cost.acceptance, step).speedup
