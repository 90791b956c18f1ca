"""Select draft models for a target model. All commands share this logic.

::

    candidates(target)   list suitable draft models (local, same family, other vocabulary) with estimated speedups
    usual(target)        choose default draft models without measuring
    survey(target, ...)  benchmark candidates on a response of the target; needs only the target's tokenizer
    forecast(target)     estimate the target's forward pass time on this machine before downloading its weights
    speedup(cost, ...)   compute the cluster's speedup from a benchmarked draft model

May import ``runtime`` and what that imports.
"""

from __future__ import annotations

from reference_nodes.draft_models.benchmark import SampleResponse, Tried, together
from reference_nodes.draft_models.candidates import Candidate, candidates
from reference_nodes.draft_models.forecast import Forward, curve, forecast
from reference_nodes.draft_models.gains import MAX_DRAFTS, DraftCost, speedup
from reference_nodes.draft_models.local_files import is_here, judged, speaking, text_of
from reference_nodes.draft_models.sizes import Size, size_of, size_of_files
from reference_nodes.draft_models.survey import Fetch, survey, try_all, usual

__all__ = [
    "MAX_DRAFTS", "Candidate", "DraftCost", "Fetch", "Forward", "SampleResponse", "Size", "Tried", "candidates",
    "curve", "forecast", "is_here", "judged", "size_of", "size_of_files", "speaking", "speedup", "survey",
    "text_of", "together", "try_all", "usual",
]  # fmt: skip
