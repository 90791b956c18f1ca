"""Mutants that break one requirement each. `quorum`: leaders."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant

MUTANTS: tuple[Mutant, ...] = ()
