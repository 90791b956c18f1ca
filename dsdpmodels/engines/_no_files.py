"""An `Engine` for the models without files. They use their own context length unless one is set.

TM-1 is the protocol's integer test model, and `ngram` is a prompt lookup drafter. If `files.device` is set, it
gives the latencies of a simulated device, and a TM-1 target sleeps accordingly.

TM-1 can also be split into pipeline stages: the first is the *head*, and all `LAYERS` layers always fit in memory.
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
    return ""


def state_bytes(files: ModelFiles) -> tuple[int, int]:
    return 0, 0


def load_target(request: LoadRequest) -> TargetBackend:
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
    return LAYERS


def load_head(request: LoadRequest, layers: int) -> ComputesHead:
    return Tm1Head(request.files.options, layers, request.cache_tokens, request.compute.max_context)


def load_stage(request: LoadRequest, part: range) -> ComputesPart:
    return Tm1Stage(request.files.options, part, request.cache_tokens, request.compute.max_context)
