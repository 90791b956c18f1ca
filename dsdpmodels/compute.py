"""What a model is computed with: engine, device, threads."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

ENGINES = ("auto", "own", "llama.cpp", "torch")
CONTEXT = 32768
"""Positions of the longest path, unless the user asks for another number: an agent's first prompt takes 13,000."""
OWN_BUILD = "DSDP_LIBLLAMA"
"""Environment variable that names another build of llama.cpp: its libllama, or the folder of that."""
NO_GPU = "DSDP_NO_GPU"
"""Environment variable with which the device ``auto`` is the CPU, in child processes too."""
EQUAL_BITS = "DSDP_EQUAL_BITS"
"""Environment variable that has PyTorch compute attention on a GPU as on the CPU: slower, and perhaps with equal bits.
"""
PACKING = "DSDP_PACKING"
"""Environment variable that sets :attr:`Compute.packing` where that is None, in child processes too."""
LATEST_PACKING = 2
PACKING_CLASS = "dsdp-packing-2"
"""Among the kernels of a numeric profile in which version 2 changes the bits."""
PINNED = "2026.10.11549"
"""The version of `xllamacpp` that the extra `gguf` installs. It ends with llama.cpp's own build number."""
PINNED_BUILD = int(PINNED.rpartition(".")[2])
_DEVICE = re.compile(r"auto|cpu|mps|cuda(:\d+)?")


def added_engines() -> dict[str, EntryPoint]:
    """Engines of other packages by name, from the entry point group `dsdp.engines`. None of them is imported."""
    from importlib.metadata import entry_points

    return {entry.name: entry for entry in entry_points(group="dsdp.engines") if entry.name not in ENGINES}


@dataclass(frozen=True, slots=True)
class Compute:
    """The user's wishes; what is left open is chosen by what the model needs. Raises ValueError."""

    engine: str = "auto"
    """one of :data:`ENGINES` or of :func:`added_engines`"""
    device: str = "auto"
    """``cpu``, ``cuda``, ``cuda:N``, ``mps`` or ``auto``"""
    threads: int | None = None
    """None: the physical cores that this process may use"""
    cache_tokens: int | None = None
    """positions that the model's cache holds, of all sessions together; None: from the memory that is free"""
    max_context: int | None = None
    """tokens of prompt and answer; None: the least of the model's own limit, :data:`CONTEXT` and what memory holds"""
    packing: int | None = None
    """how the built-in engine holds quantised weights. 1: as releases up to 0.4.0, with their numeric profiles.
    2: `:q4` has fitted scales, and K-quants beside four-bit matrices keep their bits"""

    def __post_init__(self) -> None:
        if self.engine not in ENGINES and self.engine not in (added := added_engines()):
            raise ValueError(f"no engine {self.engine!r}; there are: {', '.join([*ENGINES, *sorted(added)])}")
        if not _DEVICE.fullmatch(self.device):
            raise ValueError(f"no device {self.device!r}; there are: auto, cpu, cuda, cuda:N, mps")
        if self.threads is not None and self.threads < 1:
            raise ValueError(f"{self.threads} threads; at least one is needed")
        for name in ("cache_tokens", "max_context"):
            if (value := getattr(self, name)) is not None and value < 2:
                raise ValueError(f"{name} is {value}; a session needs more")
        if self.packing not in (None, 1, LATEST_PACKING):
            raise ValueError(f"no packing version {self.packing}; there are 1 and {LATEST_PACKING}")


ONE_THREAD = Compute(threads=1)
"""For measurements that take the processor time of the thread that computes."""
