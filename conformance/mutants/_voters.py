"""Mutants that break one requirement each. `quorum`: voters and clients."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant

MUTANTS: tuple[Mutant, ...] = ()
