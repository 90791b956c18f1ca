"""The instruction sets that matrix products are made of.

`matrix16`, `matrix8` and `quantised` each describe one product. They leave to an `InstructionSet` only the sums of
integers within a block. Those are exact, so every processor gives the same bits.
"""

from __future__ import annotations

import llvmlite.binding as llvm

from dsdpmodels.own.jit import host_cpu, host_features

from ._arm import arm
from ._portable import InstructionSet
from ._wasm import WebAssembly, with_short_scales
from ._x86 import X86, x86


def instruction_set(cpu: str | None, features: str | None) -> InstructionSet:
    """The best for a processor of this machine's architecture, by LLVM's name and features; None: this machine's."""
    cpu, features = host_cpu() if cpu is None else cpu, host_features() if features is None else features
    return arm(cpu, features) if llvm.get_process_triple().startswith(("aarch64", "arm64")) else x86(features)


__all__ = ["X86", "InstructionSet", "WebAssembly", "instruction_set", "with_short_scales"]
