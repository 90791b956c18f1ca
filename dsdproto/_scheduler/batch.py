"""Choose the draft steps of all sessions that share a forward pass.

All drafts compete for rows by their chance of acceptance. Throughout, ``rounds[k]`` is the duration of a round that
verifies ``k`` drafts in all, beside each session's own row.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dsdproto._scheduler import tuning


def round_value(rounds: Sequence[float], reach: Sequence[float], rate: float) -> float:
    """Return a round's best net gain: its expected accepted drafts, minus its duration times ``rate``.

    :param reach: probability of each available draft to be accepted, in descending order.
    """
    best, tokens = -rate * rounds[0], 0.0
    for seconds, probability in zip(rounds[1:], reach):
        tokens += probability
        best = max(best, tokens - rate * seconds)
    return best


def best_step(
    rounds: Sequence[float],
    reach: Sequence[float],
    rate: float,
    leaves: Sequence[float],
    acceptance: float,
    step_seconds: Callable[[int], float],
) -> tuple[float, int]:
    """Return the best :func:`round_value` after at least one more draft step, net of their time, and its leaves.

    :param leaves: for each session, the probability that the draft which it would extend is accepted, in descending
        order; 1 for the verified prefix. The result says how many of them the step extends.
    :param step_seconds: the duration of a step that extends so many.
    """
    options = []
    for count in [*[1 << power for power in range((len(leaves) - 1).bit_length())], len(leaves)]:
        extended, tips, cost = list(reach), leaves[:count], rate * step_seconds(count)
        for steps in range(1, tuning.MAX_DEPTH + 1):
            tips = [each * acceptance for each in tips]
            extended = sorted([*extended, *tips], reverse=True)
            options.append((round_value(rounds, extended, rate) - steps * cost, count))
            if sum(tips) * acceptance < cost:
                break
    return max(options)
