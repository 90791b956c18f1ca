"""An `Engine` for the models without files, TM-1 and `ngram`. They use their own context length unless one is set."""

from __future__ import annotations

from dsdpmodels.base import DraftBackend, TargetBackend
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.ngram import ngram_draft
from dsdpmodels.parts import ComputesHead, ComputesPart
from dsdpmodels.pretended import pretended_target
from dsdpmodels.tm1 import tm1_draft, tm1_target
from dsdpmodels.tm1_parts import Tm1Head, Tm1Stage
from dsdproto.testmodel import LAYERS

from ._request import LoadRequest


def refusal(files: ModelFiles) -> str:
    return ""


def state_bytes(files: ModelFiles) -> tuple[int, int]:
    return 0, 0


def load_target(request: LoadRequest) -> TargetBackend:
    files, room = request.files, (request.cache_tokens, request.compute.max_context)
    return pretended_target(files.options, files.device, *room) if files.device else tm1_target(files.options, *room)


def load_draft(request: LoadRequest) -> DraftBackend:
    return ngram_draft(request.files.options) if request.files.kind == "ngram" else tm1_draft(request.files.options)


def layers_of(files: ModelFiles) -> int:
    return LAYERS


def fitting(files: ModelFiles, first: int, compute: Compute) -> int:
    return LAYERS


def load_head(request: LoadRequest, layers: int) -> ComputesHead:
    return Tm1Head(request.files.options, layers, request.cache_tokens, request.compute.max_context)


def load_stage(request: LoadRequest, part: range) -> ComputesPart:
    return Tm1Stage(request.files.options, part, request.cache_tokens, request.compute.max_context)
