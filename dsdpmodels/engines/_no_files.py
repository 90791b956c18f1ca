"""An `Engine` for the models without files: the deterministic test model (TM-1) and the n-gram prompt lookup drafter.

They use their own context length unless one is set.
"""

from __future__ import annotations

from dsdpmodels._testmodel.latency import simulated_target
from dsdpmodels._testmodel.pipeline import Tm1Head, Tm1Stage
from dsdpmodels.base import DraftBackend, TargetBackend
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.ngram import ngram_draft
from dsdpmodels.parts import ComputesHead, ComputesPart
from dsdpmodels.tm1 import tm1_draft, tm1_target
from dsdproto.testmodel import LAYERS

from ._request import LoadRequest


def refusal(files: ModelFiles) -> str:
    """Return no reason for refusal, since all these models are supported."""
    return ""


def state_bytes(files: ModelFiles) -> tuple[int, int]:
    return 0, 0


def load_target(request: LoadRequest) -> TargetBackend:
    """Load the test model. If its name includes device latencies, it sleeps accordingly."""
    files, limits = request.files, (request.cache_tokens, request.compute.max_context)
    return (
        simulated_target(files.options, files.device, *limits) if files.device else tm1_target(files.options, *limits)
    )


def load_draft(request: LoadRequest) -> DraftBackend:
    options = request.files.options
    return ngram_draft(options) if request.files.kind == "ngram" else tm1_draft(options, request.compute.max_context)


def layers_of(files: ModelFiles) -> int:
    return LAYERS


def fitting(files: ModelFiles, first: int, compute: Compute) -> int:
    """Return the end of the longest layer range that fits in memory. The whole test model always fits."""
    return LAYERS


def load_head(request: LoadRequest, layers: int) -> ComputesHead:
    """Load the test model's first `layers` layers as the first pipeline stage."""
    return Tm1Head(request.files.options, layers, request.cache_tokens, request.compute.max_context)


def load_stage(request: LoadRequest, part: range) -> ComputesPart:
    return Tm1Stage(request.files.options, part, request.cache_tokens, request.compute.max_context)
