"""How many draft nodes to verify next, and whether to wait for more: both maximise tokens per second.

With the nodes of a trie in order of the probability that the target's walk reaches them, p1 >= p2 >= ..., verifying the
first n yields 1 + p1 + ... + pn tokens in the mean and takes cost(1 + n). The closed form for one chain with i.i.d.
acceptance a (Leviathan et al. 2023, section 3) is the special case p_i = a**i.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

LEFT = 0.5
"""What a proposal is worth a round later, if it foresaw that round: its beginning is used up. Found by simulation."""


def best_count(
    reach: Sequence[float], seconds: Sequence[float], overhead: float = 0.0, sessions: int = 1, rate: float = 0.0
) -> int:
    """Return the number of nodes, best first, that maximizes expected tokens per second.

    :param reach: probability of each node to be accepted, in the order in which nodes would be taken.
    :param seconds: predicted duration of a forward pass by number of rows, up to ``sessions + len(reach)``.
    :param overhead: seconds of a round besides the forward pass (network, queue).
    :param sessions: number of sessions in the pass. Each has one row of its own, which yields one token.
    :param rate: the tokens per second that later rounds give, at which the time of more rows is valued. 0: unknown.
    """
    values = [
        tokens - rate * each if rate else tokens / (each + overhead)
        for tokens, each in zip(accumulate(reach, initial=float(sessions)), seconds[sessions:])
    ]
    return values.index(max(values))


def worth_waiting(gain_now: float, gain_later: float, wait: float, round_time: float, survives: float = 0.0) -> bool:
    """Is it better to verify ``wait`` seconds later, with more drafts?

    Drafts that are not waited for are not lost: where they foresaw what this round brings, the next one has them at no
    cost. So waiting has to beat both rounds together.

    :param gain_now: expected accepted nodes of what is there.
    :param gain_later: expected accepted nodes once the next proposal is in.
    :param round_time: seconds of a round, waiting excluded.
    :param survives: see :func:`survival`.
    """
    if wait <= 0.0 or round_time <= 0.0:
        return False
    without = (1.0 + gain_now + survives * (1.0 + gain_later)) / ((1.0 + survives) * round_time)
    return (1.0 + gain_later) / (round_time + wait) > without


def survival(gain_now: float, brings: float) -> float:
    """Share of a proposal that is still of use, in the mean, after a round that accepts ``gain_now`` other nodes.

    :param brings: its drafter's accepted nodes in a round: a / (1 - a) for a long chain with i.i.d. acceptance a.
    """
    return LEFT * (brings / (1.0 + brings)) ** (1.0 + gain_now)
