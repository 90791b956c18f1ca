"""Instruction set backends for the matrix multiplication kernels.

`matrix16`, `matrix8` and `quantised` each define one kernel, and delegate only the integer sums within a block to an
`InstructionSet`. Those sums are exact, so results are bit-identical on every processor.
"""

from __future__ import annotations

import llvmlite.binding as llvm

from dsdpmodels.own.jit import host_cpu, host_features

from ._arm import arm
from ._portable import InstructionSet, nibbles
from ._wasm import WebAssembly, with_short_scales
from ._x86 import X86, x86


def instruction_set(cpu: str | None, features: str | None) -> InstructionSet:
    """Return the best backend for a CPU of this architecture, by LLVM's name and features (None: this machine's)."""
    cpu, features = host_cpu() if cpu is None else cpu, host_features() if features is None else features
    return arm(cpu, features) if llvm.get_process_triple().startswith(("aarch64", "arm64")) else x86(features)


__all__ = ["X86", "InstructionSet", "WebAssembly", "instruction_set", "nibbles", "with_short_scales"]
