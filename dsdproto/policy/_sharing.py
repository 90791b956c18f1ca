"""What a drafter on its verifier's own node takes from the target, and whether another drafter would do better.

With a core to spare it takes nothing, and on the target's cores it makes each forward longer. No message says which, so
forwards are timed apart by whether it worked meanwhile.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from dsdproto.policy.cost import CostModel
from dsdproto.policy.lag import LagEstimator

SUPPOSED = 1.25
"""Slowdown that is supposed until it is measured: enough for a drafter that is nearly as good to get its turn."""
ENOUGH = 2.5
"""Weight of the forwards, three of them, from which on it is measured."""


@dataclass(slots=True)
class Sharing:
    """Of one target on a node that also drafts."""

    beside: CostModel = field(default_factory=CostModel)
    """forwards while that drafter worked"""
    apart: CostModel = field(default_factory=CostModel)
    """and while it did not"""

    @property
    def slowdown(self) -> float:
        """How many times as long a forward takes while the drafter works; at least 1."""
        apart = self.apart
        if min(apart.n, self.beside.n) < ENOUGH or not apart.forward:
            return SUPPOSED
        rows = apart.x / apart.n
        below, above = self.beside.curve(int(rows) + 1)[-2:]
        return max((below + (above - below) * (rows % 1)) / apart.forward, 1.0)


def break_even(own: LagEstimator, other: LagEstimator, adds: float, forward: float) -> float:
    """The slowdown from which on ``other`` alone brings more tokens a second than the verifier's ``own`` drafter.

    :param adds: tokens a round that only ``other`` had proposed. It brings no more than these beyond the own one's,
        whatever it brought in an easier stretch of text before it rested.
    :param forward: seconds of a forward while that one works.
    """
    if not other.answers or not other.keeps_up:
        return inf
    left = (forward + own.lag) * (1.0 + min(other.tokens, own.tokens + adds)) / (1.0 + own.tokens) - other.lag
    return forward / left if left > 0.0 else inf
