"""Assign layers to machines for the pipelined prefill of a long prompt.

Chunks pass through the machines in sequence, so the slowest machine determines the throughput. *Helpers* are other
machines that assist the session's verifier. A ``Holding`` is one machine's layer range, with its time per layer.
"""

from __future__ import annotations

from collections.abc import Sequence

from dsdproto.policy.splitting import Holding

MIN_POSITIONS = 256
"""Below this, filling the pipeline costs as much as it saves."""
MIN_PREFILL_S = 2.0
"""A shorter prefill does not involve other verifiers: it would save too little to show them the prompt."""


def worth_assisting(positions: int, position_s: float | None) -> bool:
    """Return whether a prefill is long enough to ask other verifiers. ``position_s``: None if not measured yet."""
    return positions >= MIN_POSITIONS and (position_s is None or positions * position_s >= MIN_PREFILL_S)


def balance_layers(layers: int, holdings: Sequence[Holding]) -> tuple[float, list[Holding]]:
    """Split the last layers among helpers so that the slowest machine is as fast as possible.

    The verifier holds all layers and computes the remaining first ones, at least one.

    :param holdings: the helpers' layer ranges, with ``seconds`` relative to the time of one layer on the verifier.
    :returns: the time of the slowest machine, in the same unit, and the helpers' assignments in layer order.
    """
    paces = {1.0, *[each.seconds for each in holdings]}
    for limit in sorted({count * pace for count in range(1, layers + 1) for pace in paces}):
        found: list[Holding] = []
        at, free = layers, list(holdings)
        while at > limit:
            # Prefer the helper that holds the fewest earlier layers, because the others can still take those.
            able = [each for each in free if each.first < at <= each.last and each.seconds <= limit]
            if not able:
                break
            best = max(able, key=lambda each: each.first)
            first = max(best.first, at - int(limit / best.seconds + 1e-9), 1)
            found.insert(0, Holding(best.machine, first, at, best.seconds))
            free.remove(best)
            at = first
        if at <= limit:
            return limit, found
    return float(layers), []
