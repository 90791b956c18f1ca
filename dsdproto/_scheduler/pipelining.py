"""Plan a pipelined prefill: which machine computes which layers, in chunks of what size, and how long that takes.

Chunks pass through the session's verifier and its helper machines in sequence, so the slowest machine or link
determines the throughput.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf

from dsdproto._scheduler import tuning
from dsdproto._scheduler.estimates import Ratio
from dsdproto._scheduler.forward_time import ChunkTime
from dsdproto.policy._layer_split import LayerRange
from dsdproto.registry import UNANSWERED_ROWS


@dataclass(slots=True)
class HelperCosts:
    """Measurements of one helper and its link. Without any, it counts as equally fast, and its link as perfect."""

    compute: Ratio = field(default_factory=Ratio)
    """its time for a layer over the verifier's"""
    transfer: Ratio = field(default_factory=Ratio)
    """seconds per byte"""
    rtt: float = 0.0
    measured_at: float = -inf

    def observe_rtt(self, seconds: float, now: float) -> None:
        """Record a round trip. Low samples dominate, because the others include waiting for the helper's cores."""
        self.rtt = min(seconds, 2.0 * self.rtt + 0.001) if self.rtt else seconds
        self.measured_at = now

    def transfer_seconds(self, size: int) -> float:
        """Return the time for which ``size`` bytes occupy the link."""
        return size * max(self.transfer.estimate(0.0), tuning.MIN_BYTE_S)


@dataclass(frozen=True, slots=True)
class Helper:
    """A machine that can compute layers ``first`` to ``last`` - 1."""

    machine: int
    first: int
    last: int
    costs: HelperCosts


@dataclass(frozen=True, slots=True)
class PrefillPlan:
    seconds: float
    chunk: int
    assignments: Sequence[LayerRange]
    """the helpers' assignments, in layer order"""


@dataclass(frozen=True, slots=True)
class PrefillCosts:
    """Prefill times of one target, in seconds, from its verifier's forward pass times."""

    forward: ChunkTime
    layers: int
    state_bytes: int
    """KV cache bytes per layer and position"""

    def unassisted_seconds(self, positions: int) -> float:
        """Return the verifier's time for all layers of at least one position."""
        rows = min(positions, tuning.CHUNK_SIZES[-1])
        return self.forward.seconds(rows) * positions / rows

    def layer(self, rows: int) -> float:
        """Return the verifier's time for one layer of a chunk."""
        return self.forward.seconds(rows) / self.layers

    def transfer_ratio(self, costs: HelperCosts) -> float:
        """Return the time to transfer a KV cache over the time to compute it."""
        return costs.transfer_seconds(tuning.CHUNK_SIZES[-1] * self.state_bytes) / self.layer(tuning.CHUNK_SIZES[-1])

    def latency(self, costs: HelperCosts, rows: int, layers: int) -> float:
        """Return the time from sending a chunk to an idle helper until its response has arrived."""
        compute = costs.compute.estimate(1.0) * self.layer(rows)
        return costs.rtt + layers * (compute + costs.transfer_seconds(rows * self.state_bytes))

    def interval(self, costs: HelperCosts, rows: int, layers: int) -> float:
        """Return the time between two responses of a helper that is kept busy."""
        compute = costs.compute.estimate(1.0) * self.layer(rows)
        transfer = costs.transfer_seconds(rows * self.state_bytes)
        # Limited by compute, by bandwidth, or by the number of chunks that may be in flight.
        return max(layers * compute, layers * transfer, self.latency(costs, rows, layers) / UNANSWERED_ROWS)

    def plan(self, helpers: Sequence[Helper], positions: int, cached: int) -> PrefillPlan | None:
        """Return the fastest way to prefill ``positions`` after ``cached`` ones, or None if helpers save too little."""
        plans = []
        # A distant helper adds its latency to every chunk, so the nearest few may be faster than all.
        nearest = sorted(helpers, key=lambda each: self.latency(each.costs, tuning.CHUNK_SIZES[0], self.layers))
        for count in range(1, len(nearest) + 1):
            for chunk in tuning.CHUNK_SIZES:
                if 2 * chunk <= positions - tuning.TAIL_ROWS:
                    plans.append(self._with_chunk(nearest[:count], positions, cached, chunk))
        best = min([plan for plan in plans if plan.assignments], key=lambda plan: plan.seconds, default=None)
        return (
            best
            if best is not None and best.seconds <= tuning.MAX_TIME_RATIO * self.unassisted_seconds(positions)
            else None
        )

    def _with_chunk(self, helpers: Sequence[Helper], positions: int, cached: int, chunk: int) -> PrefillPlan:
        layer_s = self.layer(chunk)
        share = max(self.layers // (1 + len(helpers)), 1)
        chunks = (positions - tuning.TAIL_ROWS) / chunk
        offered = []
        for each in helpers:
            upload_s = each.costs.transfer_seconds(cached * self.state_bytes)
            seconds = self.interval(each.costs, chunk, share) / share + upload_s / chunks
            offered.append(LayerRange(each.machine, each.first, each.last, seconds / layer_s))
        slowest, holdings = balance_layers(self.layers, offered)
        seconds = chunks * (slowest * layer_s + tuning.CHUNK_OVERHEAD_S) + self.forward.seconds(1 + tuning.TAIL_ROWS)
        costs = {each.machine: each.costs for each in helpers}
        for holding in holdings:
            link = costs[holding.machine]
            seconds += link.rtt + self.latency(link, chunk, holding.last - holding.first)
        return PrefillPlan(seconds, chunk, holdings)


def balance_layers(layers: int, holdings: Sequence[LayerRange]) -> tuple[float, list[LayerRange]]:
    """Split the last layers among helpers so that the slowest machine is as fast as possible.

    The verifier holds all layers and computes the remaining first ones, at least one.

    :param holdings: the helpers' layer ranges, with ``seconds`` relative to the time of one layer on the verifier.
    :returns: the time of the slowest machine, in the same unit, and the helpers' assignments in layer order.
    """
    paces = {1.0, *[each.seconds for each in holdings]}
    for limit in sorted({count * pace for count in range(1, layers + 1) for pace in paces}):
        found: list[LayerRange] = []
        at, free = layers, list(holdings)
        while at > limit:
            # Prefer the helper that holds the fewest earlier layers, because the others can still take those.
            able = [each for each in free if each.first < at <= each.last and each.seconds <= limit]
            if not able:
                break
            best = max(able, key=lambda each: each.first)
            first = max(best.first, at - int(limit / best.seconds + 1e-9), 1)
            found.insert(0, LayerRange(best.machine, first, at, best.seconds))
            free.remove(best)
            at = first
        if at <= limit:
            return limit, found
    return float(layers), []
