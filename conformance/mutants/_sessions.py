"""Mutants that break one requirement each. Sessions, the leader and `solo`."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant

MUTANTS: tuple[Mutant, ...] = ()
