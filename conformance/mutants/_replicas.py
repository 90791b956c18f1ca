"""Mutants for replicas."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant
from conformance.mutants.patching import Patch

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        "replica-drops-required-profile", "claims no profile although the contract has one", "RP-4", "leader",
        ("leader/replica-required-profile",),
        (Patch("dsdproto.roles.leader._worker_selection", " or session.contract.profile is not None", ""),),
    ),
)  # fmt: skip
