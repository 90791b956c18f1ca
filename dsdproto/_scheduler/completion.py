"""Estimate when a response will finish on a verifier. Routing and migration compare verifiers by this.

The estimate uses the timings that each verifier's `DraftPlanner` collects::

    queued prefills + own prefill + tokens * (forward pass + network and stalls) / speedup from drafts

All times are in seconds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import exp, hypot, inf

from dsdproto._scheduler import tuning
from dsdproto._scheduler.forward_time import ForwardTime
from dsdproto._scheduler.planner import DraftPlanner, Option


@dataclass(frozen=True, slots=True)
class Response:
    """The remaining work for one response."""

    context: int
    """current sequence length in tokens, including the prompt"""
    tokens: int
    """expected number of further tokens"""
    reference: ForwardTime
    """how this model's forward time grows with context length. Used for all verifiers, as idle ones lack the data"""


@dataclass(frozen=True, slots=True)
class Route:
    """A candidate verifier for a response, with its measured speed and current load."""

    planner: DraftPlanner
    uncached: int = 0
    """tokens of the sequence that the verifier must prefill"""
    sessions: int = 0
    """number of other sessions on the verifier"""
    queued: int = 0
    """tokens that the other sessions have yet to prefill"""
    drafts: Sequence[Option] = ()  # the available drafters, once per drafting mode
    shares_prefill: bool = False
    """whether it may split this prefill with other verifiers that have this flag (clause PF-6)"""
    age: float = 0.0
    """time since the verifier's speed was last measured"""
    profiles: frozenset[bytes] = frozenset()
    """its numeric profiles for this model. Only verifiers with the same ones share a prefill"""

    @property
    def measured(self) -> bool:
        return self.planner.measured_at > -inf

    @property
    def delay(self) -> float:
        """Mean time per round that is lost to the network and to stalls."""
        return max(self.planner.delay.estimate(0.0), 0.0)

    def _scale(self, response: Response, context: int) -> float:
        """Return the factor on measured times for this context length, and for the slowdown of an overdue reply."""
        forward = self.planner.forward
        growth = response.reference.context_factor(context) / forward.context_factor(forward.context)
        return growth * self.planner.lateness

    def position_seconds(self, response: Response) -> float:
        """Return the time to prefill one position."""
        return self._scale(response, response.context - self.uncached // 2) * self.planner.position_s

    def prefill_seconds(self, response: Response) -> float:
        """Return the time until decoding begins. Prefills interleave, so each other adds at most this one's length."""
        positions = self.uncached + min(self.queued, self.sessions * self.uncached)
        return self.delay + positions * self.position_seconds(response)

    def token_seconds(self, response: Response, sessions: int | None = None) -> float:
        """Return the time per token with the best drafts, in a batch of ``sessions`` (default: current plus one)."""
        sessions = sessions or self.sessions + 1
        scale = self._scale(response, response.context)
        passes = self.planner.forward.curve(1 + tuning.MAX_ROUTE_DRAFTS, sessions)
        rounds = [scale * seconds + self.delay for seconds in passes]
        return rounds[0] / max([1.0, *[self.planner.speedup(each, rounds, sessions=sessions) for each in self.drafts]])

    def seconds(self, response: Response) -> float:
        """Return the time until the response has finished."""
        queued_s = max(self.queued - self.sessions * self.uncached, 0) * self.position_seconds(response)
        decode_s = response.tokens * self.token_seconds(response)
        # The rest of the queued prefills runs between this response's rounds, a chunk at a time.
        return self.prefill_seconds(response) + decode_s + min(queued_s, 2.0 * decode_s)

    def cost(self, response: Response) -> float:
        """Return :meth:`seconds`, plus the time by which the response delays the verifier's other sessions."""
        if not self.sessions:
            return self.seconds(response)
        slower_s = self.token_seconds(response) - self.token_seconds(response, self.sessions)
        delay_s = self.uncached * self.position_seconds(response) + response.tokens * max(slower_s, 0.0)
        return self.seconds(response) + self.sessions * delay_s


def choose_route(routes: Sequence[Route], response: Response) -> int:
    """Return the index of the best route. The first is the default, and the only one that may be unmeasured."""
    if not routes[0].measured:
        return 0
    costs = [route.cost(response) if route.measured else inf for route in routes]
    # A shared prefill takes about as long wherever the session runs, so it is little reason to leave the default.
    sharing = [index for index, route in enumerate(routes) if route.measured and route.shares_prefill]
    rates = {index: 1.0 / routes[index].position_seconds(response) for index in sharing if not routes[index].sessions}
    for index, own_rate in rates.items():
        group_rate = sum([rate for other, rate in rates.items() if routes[other].profiles == routes[index].profiles])
        combined_rate = own_rate + tuning.HELPER_EFFICIENCY * (group_rate - own_rate)
        costs[index] -= routes[index].uncached * (1.0 / own_rate - 1.0 / combined_rate)
    for index, route in enumerate(routes[1:], start=1):
        # Penalize alternatives by a margin for measurement error and staleness.
        # The margin does not grow with the load, or the default would always get more sessions than equal machines.
        drift = tuning.LOAD_SIGMA * min(route.age / tuning.LOAD_CHANGE_S, 1.0)
        margin = exp(tuning.ROUTING_SIGMAS * hypot(routes[0].planner.forward.error, route.planner.forward.error, drift))
        loaded = route.measured and route.sessions > 0
        unloaded_s = replace(route, sessions=0, queued=0).seconds(response) if loaded else costs[index]
        costs[index] += (margin - 1.0) * unloaded_s
    return costs.index(min(costs))
