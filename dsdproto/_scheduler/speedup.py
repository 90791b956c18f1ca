"""The cost model of speculative decoding. The draft planner uses it to choose whether and with what to draft.

``rounds[k]`` is the duration of a round that verifies ``k`` draft tokens, so ``rounds[0]`` is one token of the target
alone. All times are in seconds. Acceptance is the probability that a drafter's first choice is the target's token.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import ceil
from typing import NamedTuple

from dsdproto._scheduler import tuning


class Plan(NamedTuple):
    """The best number of draft tokens per round, and its speedup over the target alone."""

    speedup: float = 1.0
    depth: int = 0


def _trees(rounds: Sequence[float], acceptance: Sequence[float], second: float) -> Iterator[tuple[int, float, float]]:
    """Yield depth, expected tokens and round time of chains of growing depth, with the second choices that pay."""
    tokens, reach, siblings = 1.0, 1.0, list[float]()
    for depth, accepted in enumerate(acceptance[: len(rounds) - 1], start=1):
        siblings.append(reach * (1.0 - accepted) * second)
        reach *= accepted
        tokens += reach
        with_siblings, count = tokens, depth
        for sibling in siblings[: len(rounds) - 1 - depth]:
            if (with_siblings + sibling) * rounds[count] <= with_siblings * rounds[count + 1]:
                break
            with_siblings, count = with_siblings + sibling, count + 1
        yield depth, with_siblings, rounds[count]
        if reach < tuning.MIN_REACH:
            return


def plan_sequential(rounds: Sequence[float], acceptance: Sequence[float], step: float, second: float = 0.0) -> Plan:
    """Plan for a drafter that takes turns with the target, so that their times add up.

    :param acceptance: by depth, given that the earlier drafts were accepted.
    :param step: time to draft one token.
    :param second: probability that its second choice is right where the first is wrong.
    """
    best = Plan()
    for depth, tokens, seconds in _trees(rounds, acceptance, second):
        if (speedup := tokens * rounds[0] / (seconds + depth * step)) > best.speedup:
            best = Plan(speedup, depth)
    return best


def plan_concurrent(
    rounds: Sequence[float],
    acceptance: float,
    step: float,
    rtt: float = 0.0,
    second: float = 0.0,
    prepared: float = 0.0,
) -> Plan:
    """Plan for a drafter that runs ahead while the target verifies.

    After a rejection its drafts are lost. The target then waits for new ones, or decodes alone until the drafter is
    ahead again, whichever is faster.

    :param prepared: probability that it has drafts for the outcome of a rejection too.
    """
    best, baseline_s = Plan(), rounds[0]
    for depth, tokens, seconds in _trees(rounds, [acceptance] * tuning.MAX_DEPTH, second):
        missed = (1.0 - acceptance ** (depth + 1)) * (1.0 - prepared)
        restart = rtt + depth * step
        steady = max(seconds, (depth + 1) * step)
        rate = tokens / ((1.0 - missed) * steady + missed * (restart + seconds))
        if 0.01 < acceptance < 1.0 and restart < tuning.MAX_ROUNDS_BEHIND * (baseline_s - step):
            # Expected rounds until the drafter has been right for as long as it needs to get ahead.
            plain = missed * (acceptance ** -max(ceil(restart / (baseline_s - step)), 1) - 1.0) / (1.0 - acceptance)
            rate = max(rate, (tokens + plain) / (steady + plain * baseline_s))
        if rate * baseline_s > best.speedup:
            best = Plan(rate * baseline_s, depth)
    return best


def round_value(rounds: Sequence[float], reach: Sequence[float], rate: float) -> float:
    """Return the most tokens that a round can gain over decoding at ``rate`` tokens per second for as long.

    :param reach: probability of each available draft to be accepted, in descending order.
    """
    best, tokens = 1.0 - rate * rounds[0], 1.0
    for seconds, probability in zip(rounds[1:], reach):
        tokens += probability
        best = max(best, tokens - rate * seconds)
    return best


def value_after_drafting(
    rounds: Sequence[float], reach: Sequence[float], rate: float, leaf: float, acceptance: float, step: float
) -> float:
    """Return the best :func:`round_value` after at least one more draft step, less the time that the steps take.

    :param leaf: probability that the draft which the next step extends is accepted; 1 for the verified prefix.
    """
    extended, values = list(reach), []
    for steps in range(1, tuning.MAX_DEPTH + 1):
        leaf *= acceptance
        extended = sorted([*extended, leaf], reverse=True)
        values.append(round_value(rounds, extended, rate) - steps * step * rate)
        if leaf * acceptance < step * rate:
            break
    return max(values)
