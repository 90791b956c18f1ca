"""The time of a forward pass through a target whose layers are split across machines."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from statistics import fmean
from typing import Any

from dsdplab.simulator.plan._device_model import DeviceModel
from dsdplab.simulator.plan._transit import retransmit_of
from dsdplab.simulator.plan.parts import Link, Stages
from dsdplab.simulator.plan.sizes import SEGMENT
from reference_nodes.cluster.placement.pool_costs import Hop, link_costs


def stage_link(links: Sequence[Link], hidden_size: int) -> dict[str, Any]:
    """Return the keys of a `stages` device whose verifier has these links to the others: their mean delays."""
    row_bytes = 4 * hidden_size
    segments = 2 * (1 + row_bytes // SEGMENT)

    def round_trip_s(link: Link) -> float:
        return link.rtt + link.jitter + segments * link.loss * retransmit_of(link)

    bit_s = fmean([1 / link.bandwidth if link.bandwidth else 0.0 for link in links] or [0.0])
    rtt = fmean([*map(round_trip_s, links)] or [0.0])
    return {"rtt": rtt, "bandwidth": 1 / bit_s if bit_s else 0.0, "row_bytes": row_bytes}


def equal_hops(count: int, rtt_s: float, bits_per_s: float) -> list[Hop]:
    """Return the links to ``count`` stages on one network. A bandwidth of 0 is unlimited."""
    return [Hop(rtt_s, bits_per_s / 8 or inf, bits_per_s / 8 or inf)] * count


class StagedDevice:
    """Stages that compute one after the other, and at the same time on the micro-batches of a prefill chunk.

    In a pipeline, the first stage sends rows to each of the others and gets them back (SPEC.md, 14.7). In a pool, the
    verifier is the last stage, and the first one gets token ids (spec/sequences.md).

    :param stages: models of the machines, in layer order.
    """

    def __init__(self, given: Stages, stages: Sequence[DeviceModel]) -> None:
        self.message = max([stage.message for stage in stages])
        self.fused = all(stage.fused for stage in stages)
        self._stages = stages
        self._pooled = given.pooled
        self._micro_batch = given.micro_batch
        hops = equal_hops(len(stages) - 1, given.rtt, given.bandwidth)
        self._hops_s, sent_s, received_s = link_costs(hops, given.row_bytes, given.per_hop, pooled=given.pooled)
        self._row_s, self._link_row_s = sent_s + received_s, max(sent_s, received_s)
        """Seconds per row on the busier direction of the verifier's link."""

    def seconds(
        self,
        rows: int,
        sessions: int,
        context_tokens: int,
        prefill_positions: int,
        luck: Callable[[], float],
        beyond: int = 0,
    ) -> float:
        """See :meth:`DeviceModel.seconds`."""
        total = rows + prefill_positions
        if prefill_positions + beyond > self._micro_batch:
            return self._overlapped(rows - beyond, sessions, context_tokens, prefill_positions + beyond, luck)
        work = rows, sessions, context_tokens, prefill_positions, luck, beyond
        times = [stage.seconds(*work) for stage in self._stages]
        seconds = sum(times, self._hops_s + self._row_s * total)
        if self._pooled or prefill_positions or beyond:
            return seconds
        # A pipeline divides its sessions among concurrent passes if that makes their rounds shorter.
        for passes in range(2, min(sessions, len(self._stages)) + 1):
            share = -(-rows // passes), -(-sessions // passes), context_tokens // passes
            times = [stage.seconds(*share, 0, luck) for stage in self._stages]
            latency_s = sum(times, self._hops_s + self._row_s * share[0])
            seconds = min(seconds, max(latency_s, passes * max(times), self._link_row_s * rows))
        return seconds

    def _overlapped(self, rows: int, sessions: int, context: int, positions: int, luck: Callable[[], float]) -> float:
        """Return the time until the last micro-batch has left the last stage. The first one has the sessions' rows."""
        free_at = [0.0] * (len(self._stages) + 1)
        for start in range(0, positions, self._micro_batch):
            count = min(self._micro_batch, positions - start)
            scored = (0, 0) if start else (rows, sessions)
            length = max(count, context - positions + start + count)
            times = [stage.seconds(*scored, length, count, luck) for stage in self._stages]
            times.insert(1, self._link_row_s * (scored[0] + count))
            done_at = 0.0
            for number, seconds in enumerate(times):
                done_at = free_at[number] = max(done_at, free_at[number]) + seconds
        return free_at[-1] + self._hops_s + (self._row_s - self._link_row_s) * self._micro_batch

    def between(self, sessions: int) -> float:
        """See :meth:`DeviceModel.between`."""
        return self._stages[-1 if self._pooled else 0].between(sessions)
