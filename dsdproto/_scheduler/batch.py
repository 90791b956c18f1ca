"""Choose the draft steps and the verified drafts of all sessions that share a forward pass.

All drafts compete for rows by their chance of acceptance. Throughout, ``rounds[k]`` is the duration of a round that
verifies ``k`` drafts in all, beside each session's own row.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dsdproto._scheduler import tuning


def draft_counts(reaches: Sequence[Sequence[float]], rounds: Sequence[float], rate: float = 0.0) -> list[int]:
    """Return how many of its drafts each session verifies, for the most tokens per second.

    :param reaches: for each session, the probabilities that its drafts are accepted, in descending order.
    :param rate: the tokens per second that later rounds give, at which the time of more rows is valued. 0: unknown.
    """
    ranked = sorted([(-reach, index) for index, own in enumerate(reaches) for reach in own])
    tokens = [float(len(reaches))]
    for negative, _ in ranked[: len(rounds) - 1]:
        tokens.append(tokens[-1] - negative)
    best = max(range(len(tokens)), key=lambda k: tokens[k] - rate * rounds[k] if rate else tokens[k] / rounds[k])
    counts = [0] * len(reaches)
    for _, index in ranked[:best]:
        counts[index] += 1
    return counts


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
