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


def _trees(
    rounds: Sequence[float], acceptance: Sequence[float], second_choice_rate: float
) -> Iterator[tuple[int, float, float]]:
    """Yield (depth, expected tokens, round time) for draft trees of increasing depth.

    Each tree is a chain of the drafter's first choices. Its second choices are added as sibling leaves for as long as
    they raise the expected tokens per second.
    """
    tokens, path_probability, sibling_gains = 1.0, 1.0, list[float]()
    for depth, accepted in enumerate(acceptance[: len(rounds) - 1], start=1):
        sibling_gains.append(path_probability * (1.0 - accepted) * second_choice_rate)
        path_probability *= accepted
        tokens += path_probability
        with_siblings, num_drafts = tokens, depth
        for gain in sibling_gains[: len(rounds) - 1 - depth]:
            if (with_siblings + gain) * rounds[num_drafts] <= with_siblings * rounds[num_drafts + 1]:
                break
            with_siblings, num_drafts = with_siblings + gain, num_drafts + 1
        yield depth, with_siblings, rounds[num_drafts]
        if path_probability < tuning.MIN_REACH:
            return


def plan_sequential(rounds: Sequence[float], acceptance: Sequence[float], step: float, second: float = 0.0) -> Plan:
    """Plan for a drafter that takes turns with the target, so that their times add up.

    :param acceptance: acceptance probability at each depth, given that the earlier drafts were accepted.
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

    :param step: time to draft one token.
    :param second: probability that the drafter's second choice is right where the first is wrong.
    :param prepared: probability that, after a rejection, it already has drafts that continue the target's token.
    """
    best, baseline_s = Plan(), rounds[0]
    for depth, tokens, seconds in _trees(rounds, [acceptance] * tuning.MAX_DEPTH, second):
        miss_rate = (1.0 - acceptance ** (depth + 1)) * (1.0 - prepared)
        restart_s = rtt + depth * step
        steady_s = max(seconds, (depth + 1) * step)
        rate = tokens / ((1.0 - miss_rate) * steady_s + miss_rate * (restart_s + seconds))
        if 0.01 < acceptance < 1.0 and restart_s < tuning.MAX_ROUNDS_BEHIND * (baseline_s - step):
            # Expected rounds without drafts: to get ahead again, the drafter needs a streak of correct tokens.
            plain = (
                miss_rate * (acceptance ** -max(ceil(restart_s / (baseline_s - step)), 1) - 1.0) / (1.0 - acceptance)
            )
            rate = max(rate, (tokens + plain) / (steady_s + plain * baseline_s))
        if rate * baseline_s > best.speedup:
            best = Plan(rate * baseline_s, depth)
    return best
