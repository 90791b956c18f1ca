"""Mutants for probes."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        "probe-unrequested", "treats every short session as a probe", "PB-1", "verifier", ("verifier/probe-only",),
        (Patch("dsdproto.roles.verifier._probes", "bool(assign.probe) and ", ""),),
    ),
)  # fmt: skip
