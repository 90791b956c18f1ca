"""Mutants that break one requirement each. The draft plane and the trie."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant

MUTANTS: tuple[Mutant, ...] = ()
