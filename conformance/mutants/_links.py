"""Mutants that break one requirement each. TLS, connections, channels, heartbeats and errors."""

from __future__ import annotations

from conformance.mutants.kinds import Mutant

MUTANTS: tuple[Mutant, ...] = ()
