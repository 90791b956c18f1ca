"""Which GPU another engine would compute on, without loading that engine where there can be none."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path

from . import memory
from .base import BackendError, ModelError
from .compute import OWN_BUILD, Compute

DRIVERS = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""Linux has one of them where PyTorch finds a GPU: of NVIDIA, of AMD, of a Windows machine around it."""
VULKAN = "/dev/dri"
"""Builds of llama.cpp use further ones."""


@dataclass(frozen=True, slots=True)
class Card:
    """A GPU as an engine sees it."""

    name: str
    free: int
    """bytes of its memory"""
    shared: bool
    """that memory is the machine's"""
    build: str
    """names the engine's version"""


@cache
def torch_finds_gpu() -> bool:
    """Whether PyTorch is installed, and takes a GPU unless it is told otherwise."""
    if not _may_have(*DRIVERS) or find_spec("torch") is None:
        return False
    try:
        import torch
    except (ImportError, OSError):  # a broken PyTorch must not stop the other engines
        return False
    return bool(torch.cuda.is_available() or torch.backends.mps.is_available())


@cache
def llama_cpp_finds_gpu() -> bool:
    """The same of llama.cpp."""
    if not os.environ.get(OWN_BUILD) and (not _may_have(*DRIVERS, VULKAN) or find_spec("xllamacpp") is None):
        return False
    return llama_cpp_card("auto") is not None


def torch_card(wanted: str) -> Card | None:
    """The one that `wanted` (see `Compute.device`) means to PyTorch, which has to be installed; None: there is none."""
    import torch

    from .pytorch.devices import described, find_device, free_bytes

    try:
        device = find_device(Compute(device=wanted))
    except ModelError:
        return None
    if device.type == "cpu":
        return None
    free = free_bytes(device)
    shared = free is None
    return Card(described(device), memory.free_bytes() if free is None else free, shared, torch.__version__)


def llama_cpp_card(wanted: str) -> Card | None:
    """The same of llama.cpp."""
    from .llamacpp.devices import choose_device, free_bytes_of
    from .llamacpp.library import about, load_library

    try:
        device = choose_device(library := load_library(), wanted)
    except BackendError:
        return None
    return None if device.handle is None else Card(device.name, free_bytes_of(library, device), device.shared, about())


def _may_have(*places: str) -> bool:
    return sys.platform != "linux" or any(Path(place).exists() for place in places)
