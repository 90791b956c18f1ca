"""Assigns the nodes of a mixed test cluster to the implementations under test."""

from __future__ import annotations

import random
from collections.abc import Sequence

from conformance.chaos.pool import Stock
from conformance.verdict import Unsupported


class NodeAssignment:
    """Round-robin assignment of nodes to implementations (`Stock`). The order is reshuffled every round, so that across
    cases every role of one implementation meets every role of the others."""

    def __init__(self, stocks: Sequence[Stock], rng: random.Random) -> None:
        self._launchers = stocks
        self._rng = rng
        self._queue: list[Stock] = []

    def next(self, roles: Sequence[str]) -> Stock:
        """Return the implementation for the next node. Raise Unsupported if none has these roles."""
        capable = [launcher for launcher in self._launchers if set(roles) <= set(launcher.about.roles)]
        if not capable:
            missing = [role for role in roles if role not in self._launchers[0].about.roles]
            raise Unsupported(f"the implementation has no {missing[0]} role")
        if not any(launcher in capable for launcher in self._queue):
            self._queue += self._rng.sample(self._launchers, len(self._launchers))
        chosen = next(launcher for launcher in self._queue if launcher in capable)
        self._queue.remove(chosen)
        return chosen
