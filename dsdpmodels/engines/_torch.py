"""The PyTorch engine, implementing `Engine` and `SplitsModels`.

For a model that is split across machines, `load_head` loads the first pipeline stage and `load_stage` a later one.
"""

from __future__ import annotations

from dsdpmodels import pytorch
from dsdpmodels.base import DraftBackend, ModelError, TargetBackend
from dsdpmodels.compute import Compute
from dsdpmodels.files.models_store import ModelFiles
from dsdpmodels.files.safetensors_files import read_json
from dsdpmodels.parts import ComputesHead, ComputesPart

from ._request import LoadRequest


def refusal(files: ModelFiles) -> str:
    """Return why this engine cannot run the model, or "" if it can."""
    return pytorch.refusal(read_json(files.directory / "config.json"))


def state_bytes(files: ModelFiles) -> tuple[int, int]:
    return pytorch.state_bytes(read_json(files.directory / "config.json"))


def load_target(request: LoadRequest) -> TargetBackend:
    return pytorch.load_target(request.files, request.compute, request.cache_tokens, request.max_context)


def load_draft(request: LoadRequest) -> DraftBackend:
    return pytorch.load_draft(request.files, request.compute, request.cache_tokens, request.max_context)


def layers_of(files: ModelFiles) -> int:
    return pytorch.layers_of(files.directory)


def fitting(files: ModelFiles, first: int, compute: Compute) -> int:
    """Raise ModelError: this engine cannot estimate how many layers fit in memory."""
    raise ModelError(
        f"{files.name}: this engine cannot estimate how many model layers fit in memory; "
        "choose this machine's layers manually, with `dsdp serve --layers`"
    )


def load_head(request: LoadRequest, layers: int) -> ComputesHead:
    return pytorch.load_head(request.files, layers, request.compute, request.cache_tokens, request.max_context)


def load_stage(request: LoadRequest, part: range) -> ComputesPart:
    return pytorch.load_stage(request.files, part, request.compute, request.cache_tokens, request.max_context)
