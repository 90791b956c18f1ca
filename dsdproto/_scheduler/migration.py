"""Decide whether a running session moves to another verifier (clause L-17). Times are in seconds."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from dsdproto._scheduler import tuning
from dsdproto._scheduler.completion import Response, Route
from dsdproto.policy._migration import MigrationCosts, Placement


class Move(NamedTuple):
    """A migration that is worth its prefill."""

    link: int
    costs: MigrationCosts
    """time per token on the current verifier (``here``) and on the destination (``there``)"""
    prefill_s: float = 0.0
    """without a KV cache transfer"""
    idle: bool = False
    """whether the destination has no sessions"""

    def is_urgent(self, waited_s: float) -> bool:
        """Return whether the gain is too large to wait and see if it lasts."""
        ratio = tuning.URGENT_RATIO * (1.0 if waited_s >= tuning.MIGRATION_INTERVAL_S else 2.0)
        return self.idle and self.costs.here > ratio * self.costs.there


def compare(here: Route, there: Route, response: Response) -> MigrationCosts:
    """Return the time per remaining token on two verifiers, and that of the prefill on the second."""
    decode_s = replace(there, uncached=0).cost(response) - there.delay
    remaining = response.tokens
    return MigrationCosts(
        here.cost(response) / remaining, decode_s / remaining, 1.0, remaining, there.prefill_seconds(response)
    )


def plan_move(placement: Placement, link: int, costs: MigrationCosts, transfer: float, idle: bool) -> Move | None:
    """Return the move to ``link`` if it pays. ``transfer``: fraction of the prefill that a KV cache transfer leaves."""
    net = replace(costs, reading=costs.reading * min(transfer, 1.0))  # Shorten the prefill time.
    # On an idle machine the prefill delays nobody, so a clearly lower time per token, with the prefill, is enough.
    worthwhile = placement.pays(net) or (idle and placement.uneven(net.here, net.there + net.reading / net.left))
    return Move(link, net, costs.reading, idle) if worthwhile else None
