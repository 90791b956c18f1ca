"""Who computes which layers of a long prompt. Pieces pass the machines in turn, so the slowest sets the pace."""

from __future__ import annotations

from collections.abc import Sequence

from dsdproto.policy.splitting import Holding


def balanced(layers: int, holdings: Sequence[Holding]) -> tuple[float, list[Holding]]:
    """How the last layers are shared out; the verifier, which has all, computes those before. It keeps at least one.

    :param holdings: their ``seconds`` in those of a layer of the verifier.
    :returns: what the slowest machine takes, in the same unit, and the others' layers in their order.
    """
    paces = {1.0, *[each.seconds for each in holdings]}
    for limit in sorted({count * pace for count in range(1, layers + 1) for pace in paces}):
        found: list[Holding] = []
        at, free = layers, list(holdings)
        while at > limit:
            # Who has few of the earlier layers goes first: the others can still take those.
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
