"""Mutants that break one requirement each. The verify plane."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant

MUTANTS: tuple[Mutant, ...] = ()
