"""Builders, one per role under test, for mutants that a single case (the killer) must detect."""

from __future__ import annotations

from functools import partial

from conformance.mutants.kinds import CHAOS, EXEC, Mutant
from conformance.mutants.patching import Patch


def before(module: str, piece: str, lines: str) -> Patch:
    """Insert ``lines`` before ``piece``, a source fragment that starts a line."""
    return Patch(module, piece, lines + piece)


def _made(
    role: str, besides: tuple[str, ...], name: str, breaks: str, clause: str, killer: str, *patches: Patch,
    hopeless: bool = False,
) -> Mutant:  # fmt: skip
    return Mutant(name, breaks, clause, role, (killer,), patches, besides, hopeless)


answers = partial(_made, EXEC, ())
mortal = partial(_made, CHAOS, ())
drafter = partial(_made, "drafter", ())
leader = partial(_made, "leader", ())
leader_of_group = partial(_made, "leader", ("voter",))
voter = partial(_made, "voter", ("leader",))
