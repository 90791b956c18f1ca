"""Find the GPU that PyTorch or llama.cpp would use, without loading the engine if there can be no GPU."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from dsdpmodels import memory
from dsdpmodels.base import BackendError, ModelError
from dsdpmodels.compute import OWN_BUILD, Compute

DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""Linux device files, one of which exists whenever PyTorch can find a GPU: NVIDIA, AMD and WSL."""
VULKAN = "/dev/dri"
"""The device folder of further GPUs that llama.cpp can use through Vulkan."""


@dataclass(frozen=True, slots=True)
class Card:
    """The GPUs that an engine would use for one model."""

    name: str
    free: int
    """Free GPU memory in bytes."""
    shared: bool
    """Whether the GPU uses system memory."""
    build: str
    """The engine's version."""

    @property
    def is_integrated(self) -> bool:
        """Whether it may be slower than the CPU: it uses system memory, and is not Apple's."""
        return self.shared and not self.name.startswith(("Metal", "MTL", "mps"))


@cache
def torch_finds_gpu() -> bool:
    """Return whether PyTorch is installed and would use a GPU by default."""
    if not _may_have_device(*DRIVERS) or find_spec("torch") is None:
        return False
    try:
        import torch
    except (ImportError, OSError):  # a broken PyTorch must not stop the other engines
        return False
    return bool(torch.cuda.is_available() or torch.backends.mps.is_available())


@cache
def llama_cpp_finds_gpu() -> bool:
    """Return whether llama.cpp is installed and would use a GPU by default."""
    if not os.environ.get(OWN_BUILD) and (not _may_have_device(*DRIVERS, VULKAN) or find_spec("xllamacpp") is None):
        return False
    return llama_cpp_card("auto") is not None


def torch_card(wanted: str) -> Card | None:
    """Return the GPU that `wanted` (see `Compute.device`) selects in PyTorch, or None. PyTorch must be installed."""
    import torch

    from dsdpmodels.pytorch.devices import describe_device, find_device, free_bytes

    try:
        device = find_device(Compute(device=wanted))
    except ModelError:
        return None
    if device.type == "cpu":
        return None
    free = free_bytes(device)
    shared = free is None
    return Card(describe_device(device), memory.free_bytes() if free is None else free, shared, torch.__version__)


def llama_cpp_card(wanted: str) -> Card | None:
    """Return the GPUs that `wanted` (see `Compute.device`) selects in llama.cpp, or None."""
    from dsdpmodels.llamacpp.devices import choose_gpus, free_bytes_of
    from dsdpmodels.llamacpp.library import library_version, load_library

    try:
        gpus = choose_gpus(library := load_library(), wanted)
    except BackendError:
        return None
    free = sum(free_bytes_of(library, gpu) for gpu in gpus)
    return Card(" and ".join(gpu.name for gpu in gpus), free, gpus[0].shared, library_version()) if gpus else None


def _may_have_device(*paths: str) -> bool:
    return sys.platform != "linux" or any(Path(path).exists() for path in paths)
