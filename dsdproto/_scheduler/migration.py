"""Decide whether a running session moves to another verifier (clause L-17). Times are in seconds."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from dsdproto._scheduler import tuning
from dsdproto._scheduler.completion import Response, Route
from dsdproto.policy._migration import MigrationCosts, Placement


class Move(NamedTuple):
    """A migration whose speedup outweighs prefilling the session again on the destination."""

    link: int
    costs: MigrationCosts
    """time per token on the current verifier (``here``) and on the destination (``there``)"""
    prefill_s: float = 0.0
    """prefill time on the destination without a KV cache transfer"""
    idle: bool = False
    """whether the destination has no sessions"""

    def is_urgent(self, waited_s: float) -> bool:
        """Return whether the gain is too large to wait and see if it lasts."""
        ratio = tuning.URGENT_RATIO * (1.0 if waited_s >= tuning.MIGRATION_INTERVAL_S else 2.0)
        return self.idle and self.costs.here > ratio * self.costs.there


def compare(here: Route, there: Route, response: Response) -> MigrationCosts:
    """Return the time per remaining token on both verifiers, and the total prefill time on the second."""
    decode_s = replace(there, uncached=0).cost(response) - there.delay
    remaining = response.tokens
    return MigrationCosts(
        here.cost(response) / remaining, decode_s / remaining, 1.0, remaining, there.prefill_seconds(response)
    )


def plan_move(placement: Placement, link: int, costs: MigrationCosts, transfer: float, idle: bool) -> Move | None:
    """Return the migration to the verifier on ``link``, or None if the speedup does not justify the prefill.

    :param placement: the thresholds for speedup and time saved.
    :param transfer: fraction of the prefill time that remains with a KV cache transfer.
    :param idle: whether the destination has no sessions.
    """
    net = replace(costs, reading=costs.reading * min(transfer, 1.0))  # Shorten the prefill time.
    # On an idle machine the prefill delays nobody, so it is enough that the time per token is clearly lower
    # with the prefill amortized over the remaining tokens.
    worthwhile = placement.pays(net) or (idle and placement.uneven(net.here, net.there + net.reading / net.left))
    return Move(link, net, costs.reading, idle) if worthwhile else None
