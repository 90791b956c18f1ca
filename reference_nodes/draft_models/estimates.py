"""Estimate the speedup of a draft model that has not been benchmarked, from model sizes and measured model pairs."""

from __future__ import annotations

from collections.abc import Sequence
from math import log

from reference_nodes.draft_models.gains import DraftCost, speedup
from reference_nodes.draft_models.sizes import FOUR_BITS, FP16_BITS, FP32_BITS, Size

# Acceptance rates of the draft model's first choice, measured on greedy responses to the tuning half of the prompt mix
# of `dsdp bench speed`, without its long prompt. Prompt classes are weighted equally. Chat alone is up to 0.17 lower.
SELF_ACCEPTANCE = 0.93
"""Acceptance rate of a model's 4-bit copy drafting for the original, measured with smollm2."""
MEASURED_ACCEPTANCE = {
    ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "HuggingFaceTB/SmolLM2-360M-Instruct:q4"): 0.82,
    ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "smollm2:q4"): 0.74,
    ("HuggingFaceTB/SmolLM2-360M-Instruct", "smollm2:q4"): 0.78,
    ("HuggingFaceTB/SmolLM2-135M-Instruct", "smollm2:q4"): SELF_ACCEPTANCE,
    # These pairs have different vocabularies, and were measured on eight short responses, half of them reasoning.
    ("HuggingFaceTB/SmolLM3-3B", "HuggingFaceTB/SmolLM2-360M-Instruct:q4"): 0.69,
    ("HuggingFaceTB/SmolLM3-3B", "smollm2:q4"): 0.61,
    # These were measured on 768 greedy tokens of eight responses, with the target in Q4_K_M.
    ("ibm-granite/granite-3.3-8b-instruct", "ibm-granite/granite-3.3-2b-instruct:q4"): 0.82,
    ("ibm-granite/granite-3.3-8b-instruct", "ibm-granite/granite-3.1-1b-a400m-instruct:q4"): 0.79,
    ("ibm-granite/granite-3.3-8b-instruct", "HuggingFaceTB/SmolLM2-360M-Instruct:q4"): 0.71,
    ("ibm-granite/granite-3.3-8b-instruct", "smollm2:q4"): 0.63,
}
"""Acceptance rate by (target, draft model). Unlike a speedup, it holds on any CPU, and roughly for a 4-bit target."""
FAMILY_ACCEPTANCE, REFERENCE_SIZE_RATIO, ACCEPTANCE_SLOPE = 0.75, 0.08, 0.04
"""Log-linear fit through the SmolLM2 pairs above, for models of one family. In order: the acceptance rate at a
reference size, that size as a fraction of the target's parameters, and the increase for each factor of e in size."""
MAPPED_ACCEPTANCE, MAPPING_SLOWDOWN = 0.5, 1.2
"""Acceptance rate and slowdown factor for a draft model with a different vocabulary. The rate is set below
SmolLM3's, whose training data resembles SmolLM2's. Mapping and its extra forward passes make each draft token take
that many times as long."""
MAPPED_REFERENCE_PARAMETERS = 135e6
"""Parameters of the drafter behind that rate. Larger drafters are assumed to improve with the same slope."""
NGRAM_ACCEPTANCE = 0.1
"""Effective acceptance rate of ``ngram``. The measured rate is 0.2, but its hits come in long runs or not at all."""
BYTES_PER_SECOND, TORCH_BYTES_PER_SECOND = 2e10, 5e9
"""Weight read bandwidth in bytes per second: of the built-in engine and llama.cpp, and of PyTorch in float32."""
MIN_SECONDS = 0.0005
"""Fixed seconds per token, whatever the model's size."""
ROWS = {
    FP16_BITS: (1.0, 1.0, 1.0, 1.07, 1.14, 1.3, 1.48, 1.65, 1.82),
    FOUR_BITS: (1.0, 1.0, 1.9, 2.0, 2.2, 2.4, 2.6, 2.8, 3.0),
}
"""Relative time of a forward pass with 0, 1, 2, ... extra rows, by bits per weight. Used only where the curve
has not been measured."""


def acceptance(draft: Size | None, target: Size | None, *, same_words: bool, itself: bool = False) -> float:
    """Estimate the acceptance rate of a draft model's first choice.

    ``draft`` is None for ``ngram``, and ``target`` is None if its size is unknown.

    :param same_words: whether the draft model has the target's vocabulary.
    :param itself: whether the draft model is a 4-bit copy of the target.
    """
    if draft is None:
        return NGRAM_ACCEPTANCE
    if itself:
        return SELF_ACCEPTANCE
    if not same_words:
        return MAPPED_ACCEPTANCE + ACCEPTANCE_SLOPE * log(max(draft.parameters / MAPPED_REFERENCE_PARAMETERS, 1.0))
    if target is None or not (target.parameters and draft.parameters):
        return FAMILY_ACCEPTANCE
    return min(
        max(
            FAMILY_ACCEPTANCE + ACCEPTANCE_SLOPE * log(draft.parameters / target.parameters / REFERENCE_SIZE_RATIO),
            MAPPED_ACCEPTANCE,
        ),
        SELF_ACCEPTANCE,
    )


def rows_of(target: Size | None) -> tuple[float, ...]:
    """Return the entry of :data:`ROWS` that is closest to the target's precision."""
    return ROWS[FP16_BITS if target is None or target.bits > (FP16_BITS + FOUR_BITS) / 2 else FOUR_BITS]


def estimate(
    draft: Size | None,
    target: Size | None,
    right: float,
    *,
    same_words: bool = True,
    shared: bool = False,
    rows: Sequence[float] = (),
) -> float:
    """Estimate the speedup from a draft model, if both models run on similar CPUs.

    :param right: the draft model's acceptance rate.
    :param same_words: whether it has the target's vocabulary.
    :param shared: whether it runs on the target's machine.
    :param rows: the target's measured cost curve, in the form of :data:`ROWS`; empty if unknown.
    """
    seconds = _seconds(draft) * (1.0 if same_words else MAPPING_SLOWDOWN)
    target_s = _seconds(target) if target is not None and target.read else 10 * seconds
    return speedup(DraftCost(right, seconds), target_s, rows or rows_of(target), shared=shared)


def _seconds(size: Size | None) -> float:
    """Estimate the seconds per token on one thread."""
    if size is None:
        return MIN_SECONDS
    return MIN_SECONDS + size.read / (TORCH_BYTES_PER_SECOND if size.bits == FP32_BITS else BYTES_PER_SECOND)
