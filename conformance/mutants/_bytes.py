"""Mutants that break one requirement each. Frames, CBOR, registries, names and arithmetic."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant

MUTANTS: tuple[Mutant, ...] = ()
