"""What a draft model is likely to bring where nobody has measured it, from sizes and from pairs that were measured."""

from __future__ import annotations

from math import log

from reference_nodes.draft_models.gains import DraftCost, speedup
from reference_nodes.draft_models.sizes import FOUR_BITS, HALF, WHOLE, Size

# Shares of the target's tokens that the draft model proposed first, along greedy answers to the tuning half of the mix
# of `dsdp bench speed`, without its long question. Each class counts alike. Chat alone is up to 0.17 lower.
ITSELF = 0.93
"""A model in four bits beside itself, as smollm2 is."""
AGREEMENT = {
    ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct:q4"): 0.82,
    ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "smollm2:q4"): 0.74,
    ("HuggingFaceTB/SmolLM2-360M-Instruct", "smollm2:q4"): 0.78,
    ("HuggingFaceTB/SmolLM2-135M-Instruct", "smollm2:q4"): ITSELF,
}
"""By target and draft model. Unlike a speed-up, it holds on every processor, and nearly for the target in four bits."""
RELATED, AT, PER_E = 0.75, 0.08, 0.04
"""Of one family: a line through the other pairs above. The first is for a draft model with 0.08 times its target's
parameters, and the last is added for e times as many."""
BY_TEXT, WRITING = 0.45, 4.0
"""Of different families: distilgpt2 with smollm2:q4 and the other way round gave 0.5 on arithmetic and code, and
relatives lose a tenth from there to the mix. What a drafter writes is longer than what is used of it, so that a token
takes this many times as long."""
TEXT_AT = 135e6
"""Parameters of that drafter. A larger one is taken to gain as much as a larger relative does."""
REPEATS = 0.1
"""``ngram``: it is right 0.2 of the time, but many guesses in a row or none; this is what that is worth."""
BYTES_PER_SECOND, SLOW = 2e10, 5e9
"""With which the own engine and llama.cpp read weights, and PyTorch in float32."""
LEAST_SECONDS = 0.0005
"""Of a token, however few weights it takes."""
ROWS = {
    HALF: (1.0, 1.0, 1.0, 1.07, 1.14, 1.3, 1.48, 1.65, 1.82),
    FOUR_BITS: (1.0, 1.0, 1.9, 2.0, 2.2, 2.4, 2.6, 2.8, 3.0),
}
"""Forwards with so many further rows, in forwards of one, by bits of a weight. They only pick the first model to
load: whether it drafts, and which model follows it, depends on the measured curve."""

PAIRS = {
    ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct:q4"): 3.2,
    ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "smollm2:q4"): 3.0,
    ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "ngram"): 1.2,
    ("HuggingFaceTB/SmolLM2-360M-Instruct", "smollm2:q4"): 2.7,
    ("HuggingFaceTB/SmolLM2-135M-Instruct", "smollm2:q4"): 2.5,
    ("distilbert/distilgpt2", "smollm2:q4"): 1.2,
}
"""Speed-ups on arithmetic and code, on an AMD EPYC. Version 0.3.0 chose by them; the name stays for who imports it."""


def acceptance(draft: Size | None, target: Size | None, *, same_words: bool, itself: bool = False) -> float:
    """Share of the target's tokens that a draft model is likely to propose first. None as a size: ``ngram``, or a
    target that nothing is known of.
    """
    if draft is None:
        return REPEATS
    if itself:
        return ITSELF
    if not same_words:
        return BY_TEXT + PER_E * log(max(draft.parameters / TEXT_AT, 1.0))
    if target is None or not (target.parameters and draft.parameters):
        return RELATED
    return min(max(RELATED + PER_E * log(draft.parameters / target.parameters / AT), BY_TEXT), ITSELF)


def rows_of(target: Size | None) -> tuple[float, ...]:
    """See :data:`ROWS`."""
    return ROWS[HALF if target is None or target.bits > (HALF + FOUR_BITS) / 2 else FOUR_BITS]


def estimate(
    draft: Size | None, target: Size | None, right: float, *, same_words: bool = True, shared: bool = False
) -> float:
    """Speed-up by a draft model that is right so often, both computed by processors of one kind."""
    seconds = _seconds(draft) * (1.0 if same_words else WRITING)
    there = _seconds(target) if target is not None and target.read else 10 * seconds
    return speedup(DraftCost(right, seconds), there, rows_of(target), shared=shared)


def _seconds(size: Size | None) -> float:
    """Of a token, on one thread."""
    if size is None:
        return LEAST_SECONDS
    return LEAST_SECONDS + size.read / (SLOW if size.bits == WHOLE else BYTES_PER_SECOND)
