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
        self._stocks = stocks
        self._rng = rng
        self._due: list[Stock] = []

    def next(self, roles: Sequence[str]) -> Stock:
        """Return the implementation for the next node. Raise Unsupported if none has these roles."""
        able = [stock for stock in self._stocks if set(roles) <= set(stock.about.roles)]
        if not able:
            missing = [role for role in roles if role not in self._stocks[0].about.roles]
            raise Unsupported(f"the implementation has no {missing[0]} role")
        if not any(stock in able for stock in self._due):
            self._due += self._rng.sample(self._stocks, len(self._stocks))
        chosen = next(stock for stock in self._due if stock in able)
        self._due.remove(chosen)
        return chosen
