"""Compute token log probabilities in fixed-point arithmetic (SPEC.md, clause S-SAMP-15).

The result is a *cost*, -log2 p in units of 1/4096 bit. Integer arithmetic makes it the same on every machine. The
suffixes q24 and q40 give a value's number of fractional bits.
"""

from __future__ import annotations

import numpy as np

from dsdproto.sampling import fixed
from dsdproto.sampling.coupled import ranked_first
from dsdproto.sampling.parameters import Q16
from dsdproto.wire.logprobs import COST_BYTES, Logprob

FACTOR = fixed.scale_factor(Q16)
"""Scale factor for temperature 1, which logprobs use regardless of the session's temperature."""
COST_SHIFT = 12
"""Right shift that converts units of 2^-24 bit to units of 1/4096 bit."""
MAX_COST = (1 << 8 * COST_BYTES) - 1
"""The cost of a masked token, and the most that the wire holds: a log probability of about -2839."""


def logprob_of(row: np.ndarray, token: int, likeliest: int) -> Logprob:
    """Return the log probability of ``token``, and of the top alternatives.

    :param row: the target's raw logits, float32 [vocabulary], before grammar, bias and penalties.
    :param likeliest: number of top-ranked tokens to include.
    """
    logits = fixed.logit_q24_array(row)
    # A token's drop is how many bits less likely it is than the best token, so its softmax weight is 2^-drop.
    best = int(logits.max())
    drops = fixed.drop_q24_array(best - logits, FACTOR)
    drops[row == -np.inf] = fixed.DROP_MAX
    mass = int(fixed.weight_q40_array(drops).sum(dtype=np.uint64))
    # Take log2 of the total weight. log2_q24 accepts at most 36 bits, so shift out the rest and add it back after.
    surplus = mass.bit_length() - 36
    total = fixed.log2_q24(mass >> surplus) + ((surplus - 40) << fixed.FRACTION_BITS)

    def cost(one: int) -> int:
        drop = (best - int(logits[one])) * FACTOR >> 32  # `drops` stop at 64 bits, where a weight is long since 0.
        rounded = (drop + total + (1 << COST_SHIFT - 1)) >> COST_SHIFT
        return MAX_COST if row[one] == -np.inf else min(rounded, MAX_COST)

    return Logprob(cost(token), tuple((one, cost(one)) for one in ranked_first(row, likeliest)))
